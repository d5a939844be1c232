//! Decides which of this node's slots no runner may start.

use cluster::{
    fences, job,
    moves::{Moves, Predecessor},
    recovery::EPOCH,
    volumes,
};
use model::{
    EndpointId, Intent,
    api::{TaskState, TaskStatus},
    intent::Service,
    reasons::{TaskReason, v0_4::WAITS},
    spec::Unplaced,
};

use super::TaskTracker;

/// Why a slot that this node holds must not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Withheld {
    /// It has ended for good.
    Ended,
    /// It is leaving this node.
    Leaving,
    /// The record of its end may be lost.
    Doubted,
    /// Its task has lost an address, or its slot has another fixed one. It must end before the next task gets that.
    WrongAddress,
    /// It waits for this task to end.
    Behind(Predecessor),
    /// One of its networks requires encryption, which is not on yet.
    Unencrypted,
    /// Its data is being moved or is in doubt, or another task may still write to it.
    Data,
}

impl TaskTracker {
    /// The last status of a slot that has ended for good.
    pub(super) fn end_of(&self, intent: &Intent, id: &EndpointId) -> Option<TaskStatus> {
        self.ended_jobs.get(intent, id).or_else(|| {
            let (name, slot) = id.slot().filter(|_| !intent.jobs.is_empty())?;
            let state = job::logged_end(intent, &name, slot)?;
            Some(TaskStatus {
                generation: intent.services.get(&name)?.template(slot).1,
                ..TaskStatus::of(state)
            })
        })
    }

    /// `assigned`: its runner has the slot already. A task that has begun waits for nothing but its data.
    pub fn withheld(
        &self,
        intent: &Intent,
        moves: &mut Moves<'_>,
        id: &EndpointId,
        assigned: bool,
    ) -> Option<Withheld> {
        let (me, (name, slot)) = (self.view.me(), id.slot()?);
        let service = intent.services.get(&name)?;
        if self.end_of(intent, id).is_some() {
            return Some(Withheld::Ended);
        }
        if moves.must_stop(&name, me, slot) {
            return Some(Withheld::Leaving);
        }
        if self.has_wrong_address(intent, id, service) {
            return Some(Withheld::WrongAddress);
        }
        let leaving = moves.is_leaving(&name, me, slot);
        // The endpoint of a task that is still stopping, or that a reboot has ended, does not count.
        let attached = || {
            self.endpoints
                .table()
                .get(id)
                .is_some_and(|e| !e.draining && e.netns.exists())
        };
        let begun = assigned || attached();
        if self.data_wait(intent, id, begun).is_some() {
            return Some(if leaving { Withheld::Leaving } else { Withheld::Data });
        }
        if begun {
            return None;
        }
        if leaving && service.spec.policies().unplaced == Unplaced::Stop {
            return Some(Withheld::Leaving);
        }
        if self.ended_jobs.is_doubted(id, service.template(slot).1) {
            return Some(Withheld::Doubted);
        }
        let networks = &service.template(slot).0.networks;
        if networks.iter().any(|network| intent.fields.awaits_encryption(network)) {
            return Some(Withheld::Unencrypted);
        }
        moves.predecessor(&name, me, slot).map(Withheld::Behind)
    }

    /// Why a slot must keep off its data.
    fn data_wait(&self, intent: &Intent, id: &EndpointId, begun: bool) -> Option<volumes::Hold> {
        let (me, (name, slot)) = (self.view.me(), id.slot()?);
        if intent.fields.cluster.awaits_survivors && !begun {
            return Some(volumes::Hold::Waiting(format!(
                "{WAITS} for the nodes that have survived the restore"
            )));
        }
        if let Some(rival) = fences::rival(intent, &name, slot, me, begun) {
            let host = intent.nodes.get(&rival).map_or("another node", |node| &node.hostname);
            return Some(volumes::Hold::Waiting(format!(
                "{WAITS} until its task on {host} has certainly stopped"
            )));
        }
        volumes::hold(intent, &name, intent.services.get(&name)?, slot, me)
    }

    fn has_wrong_address(&self, intent: &Intent, id: &EndpointId, service: &Service) -> bool {
        // Without single addresses, only a restore takes one away.
        if intent.fields.ledgers.is_empty() && intent.revision < EPOCH {
            return false;
        }
        let me = self.view.me();
        let is_fixed = service.spec.fields.has_fixed_ips();
        let table = self.endpoints.table();
        let further = service.networks().filter_map(|network| table.get(&id.on(network)));
        further
            .chain(table.get(id))
            .any(|e| e.has_lost_address(intent, me) || (is_fixed && e.lacks_fixed_address(intent, me)))
    }

    pub(crate) fn encryption_message(&self) -> String {
        let reason = self
            .encryption_wait
            .borrow()
            .as_ref()
            .map(|reason| format!(": {reason}"));
        format!("waits for encryption between nodes{}", reason.unwrap_or_default())
    }

    /// Puts the reason into the status of a slot that no runner has got. Returns whether there is one.
    pub(super) fn explain_withheld(
        &self,
        intent: &Intent,
        moves: &mut Moves<'_>,
        id: &EndpointId,
        status: &mut TaskStatus,
    ) -> bool {
        // A slot that returns to this node still has the status of its last task here.
        if !matches!(status.state, TaskState::Accepted | TaskState::Shutdown) {
            return false;
        }
        let mut reason = None;
        let (state, message) = match self.withheld(intent, moves, id, false) {
            None | Some(Withheld::Ended | Withheld::WrongAddress) => return false,
            Some(Withheld::Leaving) => {
                if status.state == TaskState::Accepted {
                    let last = self.statuses.borrow().last_end(id).cloned();
                    *status = last.unwrap_or_else(|| TaskStatus::of(TaskState::Shutdown));
                }
                return true;
            }
            // Managers that saw the task run before a reboot would ignore an earlier state.
            Some(Withheld::Doubted) => (
                TaskState::Shutdown,
                "not started, since it may have ended here; try: netctl status".to_owned(),
            ),
            Some(Withheld::Data) => match self.data_wait(intent, id, false) {
                Some(volumes::Hold::Waiting(message)) => {
                    reason = Some(TaskReason::AwaitsData);
                    (status.state, message)
                }
                Some(volumes::Hold::Blocked(message)) => (status.state, message),
                None => (status.state, String::new()),
            },
            Some(Withheld::Unencrypted) => (TaskState::Accepted, self.encryption_message()),
            Some(Withheld::Behind(Predecessor { slot, node })) => {
                let hostname = intent.nodes.get(&node).map_or("", |n| &n.hostname);
                (
                    TaskState::Accepted,
                    format!("waits for the task of slot {slot} to end on {hostname}"),
                )
            }
        };
        let service = id
            .slot()
            .and_then(|(name, slot)| Some((intent.services.get(&name)?, slot)));
        *status = TaskStatus {
            message,
            reason,
            generation: service.map_or(0, |(service, slot)| service.template(slot).1),
            ..TaskStatus::of(state)
        };
        true
    }
}
