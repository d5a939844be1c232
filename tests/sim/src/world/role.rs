//! A host follows the intent: it becomes a manager under some Raft id, a worker, or is removed.

use std::sync::Arc;

use cluster::state::Command;
use model::{Intent, NodeId, intent::IntentDelta};
use netd_raft::node::RaftNode;

use super::{
    World,
    client::{Job, Purpose, of_host},
    host::KEY,
    leader::LeaderState,
};
use crate::{
    event::{ClientRequest, Packet},
    oracle::{Check, broken},
};

impl World {
    /// Requests an intent delta from a manager.
    pub(crate) fn pull(&mut self, host: usize) {
        let managers: Vec<usize> = self.managers().filter(|m| *m != host).collect();
        if let Some(&to) = self.rng.pick(&managers) {
            let have = self.hosts[host].view.revision;
            self.packet(host, to, Packet::Pull(have));
        }
    }

    /// Answers a pull with the changes since `have`.
    pub(crate) fn on_pull(&mut self, from: usize, host: usize, have: u64) {
        let h = &self.hosts[host];
        let Some(m) = &h.manager else { return };
        let intent = m.read().intent();
        if intent.revision <= have {
            return;
        }
        let empty = Intent::default();
        let old = h.recent.iter().find(|i| i.revision == have).map_or(&empty, |i| i);
        let delta = Box::new(old.delta_to(&intent));
        self.packet(host, from, Packet::View(delta));
    }

    /// Applies a received delta.
    pub(crate) fn on_view(&mut self, host: usize, delta: IntentDelta) -> Check {
        if self.hosts[host].removed || delta.to <= self.hosts[host].view.revision {
            return Ok(());
        }
        let mut view = Intent::clone(&self.hosts[host].view);
        if !view.apply(delta) {
            return Ok(());
        }
        match self.oracle.intent(view.revision) {
            Some(i) if **i == view => {}
            _ => {
                return broken(
                    2,
                    format!(
                        "increments lead host {host} elsewhere than the log at {}",
                        view.revision
                    ),
                );
            }
        }
        self.hosts[host].view = Arc::new(view);
        self.view_changed(host);
        self.role(host)
    }

    /// Applies this host's role in the intent: manager, worker or removed.
    pub(crate) fn role(&mut self, host: usize) -> Check {
        let h = &mut self.hosts[host];
        let Some(me) = h.node else { return Ok(()) };
        let view = Arc::clone(&h.view);
        let Some(node) = view.nodes.get(&me) else {
            if view.revision >= h.joined_at {
                h.stop();
                h.removed = true;
                h.disk.wipe();
                h.kept = Default::default();
            }
            return Ok(());
        };
        let id = h.manager.as_ref().map_or(0, RaftNode::id);
        let Some(raft) = node.raft else {
            if id != 0 {
                // Demoted: the log goes, and with it the secrets.
                h.manager = None;
                h.disk.wipe();
            }
            return Ok(());
        };
        if raft <= id {
            return Ok(());
        }
        let unused = match h.tainted {
            Some(used) => raft > used,
            None => !h.amnesia && raft > h.used,
        };
        if unused {
            h.manager = None;
            h.disk.wipe();
            (h.used, h.amnesia, h.tainted) = (raft, false, None);
            let (entropy, options) = (self.entropy(), self.options());
            let (now, disk) = (self.local(host), self.hosts[host].disk.clone());
            let h = &mut self.hosts[host];
            h.inbox.clear();
            (h.seen, h.checked) = ((0, 0, 0), 0);
            h.leader = LeaderState::default();
            h.recent.clear();
            let made = RaftNode::join(now, disk, &KEY, entropy, options, raft);
            return self.opened(host, made);
        }
        self.lost_log(host, me);
        Ok(())
    }

    /// A manager without its log asks for another id in Raft: one that was used must never vote again.
    pub(crate) fn lost_log(&mut self, host: usize, me: NodeId) {
        let h = &mut self.hosts[host];
        let idle = self.clients[of_host(host)].is_idle();
        match h.tainted {
            None if idle => {
                h.asked_with = h.used;
                let job = Job {
                    ask: ClientRequest::Raft(me),
                    purpose: Purpose::WhoAmI,
                    twice: false,
                };
                self.ask(of_host(host), job);
            }
            Some(old) if idle && !h.renewing && old > 0 => {
                h.renewing = true;
                self.order(of_host(host), Command::RenewRaft { node: me, old }, Purpose::Renew);
            }
            _ => {}
        }
    }
}
