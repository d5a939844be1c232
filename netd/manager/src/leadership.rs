//! Tracks the leader and transfers leadership.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use model::{ApiError, Code, Intent, NodeId, intent::Node};
use netd_raft::{membership, node::Input};
use netd_sync::watch;

use crate::{Manager, dispatcher::Leader};

/// Longest wait for another manager to lead.
const HAND_OVER: Duration = Duration::from_secs(5);
/// Retry interval of a leadership transfer.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// Transfer timeout at shutdown. Short, because an election follows anyway.
const IN_PASSING: Duration = Duration::from_millis(1500);

/// Tracks the leader. `reach` is the intent with the managers' current addresses.
pub(crate) async fn follow(m: Weak<Manager>, mut reach: watch::Receiver<Arc<Intent>>) {
    let Some(mut status) = m.upgrade().map(|m| m.store.watch_status()) else {
        return;
    };
    loop {
        let r = tokio::select! {
            r = status.changed() => r,
            r = reach.changed() => r,
        };
        let Some(m) = m.upgrade().filter(|_| r.is_ok()) else {
            return;
        };
        status.mark_unchanged();
        let now = reach.borrow_and_update().clone();
        m.update_leader(&now);
    }
}

/// The manager with an id in Raft.
pub(crate) fn by_raft(intent: &Intent, raft: u64) -> Option<(NodeId, &Node)> {
    let found = intent.nodes.iter().find(|(_, n)| n.raft == Some(raft));
    found.map(|(id, n)| (*id, n))
}

impl Manager {
    pub(crate) fn update_leader(&self, intent: &Intent) {
        let status = self.store.status();
        let other = || {
            let (node, n) = by_raft(intent, status.leader?)?;
            let addr = n.rpc.clone()?;
            Some(Leader::Other { node, addr })
        };
        let now = match status.leads {
            true => Leader::Me,
            false => other().unwrap_or_default(),
        };
        self.leader.send_if_modified(|old| {
            let changed = *old != now;
            if changed {
                let _span = tracing::debug_span!(target: cluster::DECISIONS, "election", term = status.term).entered();
                let why = match now {
                    Leader::Me => "a majority has voted for this manager",
                    Leader::Other { .. } => "another manager leads in this term",
                    Leader::Nobody => "the leader is silent, has stepped down, or has lost its majority",
                };
                tracing::debug!(target: cluster::DECISIONS, before = ?old, ?now, "{why}");
            }
            *old = now;
            changed
        });
    }

    /// Watches the current leader.
    pub fn leader(&self) -> watch::Receiver<Leader> {
        self.leader.subscribe()
    }

    pub fn leads(&self) -> bool {
        *self.leader.borrow() == Leader::Me
    }

    /// Transfers leadership to `to`, or to the most up-to-date manager. Returns the new leader.
    pub async fn transfer(&self, intent: &Intent, to: Option<NodeId>) -> Result<NodeId, ApiError> {
        let raft = match to {
            Some(node) => Some(self.voter(intent, node)?),
            None => None,
        };
        if raft.is_some_and(|r| r == self.raft()) {
            return to
                .ok_or_else(|| ApiError::new(Code::Internal, "the leader cannot transfer leadership to itself", ""));
        }
        if raft.or_else(|| self.successor()).is_none() {
            return Err(ApiError::new(
                Code::Conflict,
                "there is no other manager that could lead",
                "netctl cluster members\nnetctl node promote NODE",
            )
            .because("wrong_state")
            .about("cluster", "self"));
        }
        if !self.hand_over(raft, Instant::now() + HAND_OVER).await {
            return Err(ApiError::new(
                Code::Unavailable,
                format!("no other manager became leader within {} s", HAND_OVER.as_secs()),
                "netctl cluster members\nit shows whether that node is reachable and has the whole log",
            ));
        }
        let leader = self.store.status().leader;
        let node = leader.and_then(|l| by_raft(intent, l)).map(|(id, _)| id);
        node.ok_or_else(|| {
            ApiError::new(
                Code::Unavailable,
                "this manager stepped down, and the new leader is not known yet",
                "netctl cluster members",
            )
        })
    }

    fn voter(&self, intent: &Intent, node: NodeId) -> Result<u64, ApiError> {
        let raft = intent.nodes.get(&node).and_then(|n| n.raft);
        raft.filter(|r| self.store.status().conf.voters.contains(r))
            .ok_or_else(|| {
                ApiError::new(
                    Code::Conflict,
                    format!("{node} is not a voting manager"),
                    format!("netctl node promote {node}"),
                )
                .because("wrong_state")
                .about("node", node)
            })
    }

    fn successor(&self) -> Option<u64> {
        membership::successor(&self.store.status())
    }

    /// Transfers leadership to `to`, or to any suitable voter.
    async fn hand_over(&self, to: Option<u64>, until: Instant) -> bool {
        let mut status = self.store.watch_status();
        loop {
            // Retry, because Raft abandons a transfer after an election timeout, e.g. if the target is busy or has just
            // died.
            if let Some(to) = to.or_else(|| self.successor()) {
                self.store.input(Input::Transfer { to });
            }
            let left = until.saturating_duration_since(Instant::now());
            let done = status.wait_for(|s| !s.leads && s.leader.is_some());
            match tokio::time::timeout(left.min(ASK_AGAIN), done).await {
                Ok(done) => return done.is_ok(),
                Err(_) if left > ASK_AGAIN => {}
                Err(_) => return false,
            }
        }
    }

    /// The error for a write without a leader. `last` is the result of the last attempt.
    pub fn no_leader(&self, last: &str) -> ApiError {
        let (status, peers) = (self.store.status(), self.peers.views());
        let heard = |id: &&u64| **id == status.id || peers.get(id).is_some_and(|p| p.reached);
        let (voters, quorum) = (status.conf.voters.len(), status.conf.quorum());
        let reached = status.conf.voters.iter().filter(heard).count();
        let mut message =
            format!("the managers have no leader: {reached} of {voters} voters can be reached, {quorum} must agree");
        if !last.is_empty() {
            message.push_str(&format!(" (last tried: {last})"));
        }
        let hint = match reached < quorum {
            true => {
                "netctl cluster members\nstart the managers that are away; if they are lost for good: netctl cluster init --force-new"
            }
            false => "again in a moment; netctl cluster members",
        };
        ApiError::new(Code::Unavailable, message, hint)
    }

    /// Transfers leadership before this manager stops.
    pub async fn step_down(&self) {
        if self.leads() && self.successor().is_some() {
            let done = self.hand_over(None, Instant::now() + IN_PASSING).await;
            tracing::info!(done, "handing over leadership before stopping");
        }
    }
}
