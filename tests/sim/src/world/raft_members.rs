//! Drives [`netd_raft::membership`] on the leader. The administrator repeats a demotion until it succeeds or is cancelled.

use cluster::state::ConfChange;
use model::{Intent, NodeId};
use netd_raft::{
    membership::{Demotion, DemotionStep, ManagersView, Members, must_hand_over, successor},
    node::{Input, RequestError, Status},
    peer::Conf,
};

use super::{
    World,
    client::{LeaderTask, Purpose},
};

/// As in netd, a demotion and the other changes do not wait for each other.
#[derive(Default)]
pub(super) struct MembersState {
    core: Members,
    /// The unanswered request for [`Members::next_change`].
    request: Option<u128>,
    demotion: Option<Demotion>,
    demotion_wait: Option<DemotionWait>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DemotionWait {
    Change(u128),
    Command,
}

impl MembersState {
    fn end_demotion(&mut self) {
        self.demotion_wait = None;
        if let Some(demotion) = self.demotion.take() {
            self.core.end_demotion(&demotion);
        }
    }
}

impl World {
    pub(super) fn change_members(&mut self, host: usize, me: NodeId, intent: &Intent, status: &Status) {
        let others = self.managers().filter(|m| *m != host && self.connected(host, *m));
        let reached = &others
            .filter_map(|m| Some(self.hosts[m].manager.as_ref()?.id()))
            .collect();
        let view = ManagersView {
            intent,
            status,
            reached,
        };
        let state = &self.hosts[host].leader.members;
        if state.request.is_none()
            && let Some(change) = state.core.next_change(view)
        {
            self.hosts[host].leader.members.request = Some(self.request_change(host, change));
        }
        if self.hosts[host].leader.members.demotion.is_none() {
            self.begin_demotion(host, me, view);
        }
        self.continue_demotion(host, view);
    }

    fn begin_demotion(&mut self, host: usize, me: NodeId, view: ManagersView<'_>) {
        let Some(&node) = self.demoting.first() else { return };
        if !must_hand_over(view.intent, me, node) {
            let now = self.local(host);
            let state = &mut self.hosts[host].leader.members;
            state.demotion = state.core.begin_demotion(now, view, node, false).ok().flatten();
        } else if let Some(to) = successor(view.status) {
            self.input(host, Input::Transfer { to });
        }
    }

    fn continue_demotion(&mut self, host: usize, view: ManagersView<'_>) {
        let client = LeaderTask::Demotion.client(host);
        let state = &mut self.hosts[host].leader.members;
        let Some(demotion) = &state.demotion else { return };
        let answered = state.demotion_wait == Some(DemotionWait::Command) && self.clients[client].is_idle();
        if answered || !self.demoting.contains(&demotion.node) {
            return state.end_demotion();
        }
        if state.demotion_wait.is_some() {
            return;
        }
        let Ok(step) = demotion.next_step(view) else {
            return state.end_demotion();
        };
        let wait = match step {
            DemotionStep::Change(change) => DemotionWait::Change(self.request_change(host, change)),
            DemotionStep::Propose(command) => {
                self.order(client, *command, Purpose::Other);
                DemotionWait::Command
            }
        };
        self.hosts[host].leader.members.demotion_wait = Some(wait);
    }

    fn request_change(&mut self, host: usize, change: ConfChange) -> u128 {
        let (request, force) = (self.new_request(), false);
        self.input(host, Input::Change { request, change, force });
        request
    }

    pub(super) fn on_members_changed(&mut self, host: usize, request: u128, answer: &Result<Conf, RequestError>) {
        let now = self.local(host);
        let h = &mut self.hosts[host];
        let state = &mut h.leader.members;
        state.request.take_if(|r| *r == request);
        let awaited = state.demotion_wait.take_if(|w| *w == DemotionWait::Change(request));
        let (Some(_), Some(demotion), Some(m)) = (awaited, &state.demotion, &h.manager) else {
            return;
        };
        match answer {
            Ok(_) => {}
            Err(_) if demotion.may_retry(now, &m.status(now)) => {}
            Err(_) => state.end_demotion(),
        }
    }
}
