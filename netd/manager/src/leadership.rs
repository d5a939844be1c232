//! Tracks which manager is the Raft leader, and transfers leadership on request or before a shutdown.

use std::{
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use model::{ApiError, Code, Intent, NodeId, intent::Node};
use netd_raft::{membership, node::Input};
use netd_support::sync::watch;
use netd_util::shell::Word;

use crate::{Manager, dispatcher::Leader};

/// Longest wait for another manager to lead.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval of a leadership transfer.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Transfer timeout at shutdown. Short, because an election follows anyway.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Keeps [`Manager::leader`] up to date. `intent` must carry the managers' current addresses.
pub(crate) async fn follow(manager: Weak<Manager>, mut intent: watch::Receiver<Arc<Intent>>) {
    let Some(mut status) = manager.upgrade().map(|manager| manager.store.watch_status()) else {
        return;
    };
    loop {
        // This comes first, since Raft may have found its leader before this task began to watch.
        status.mark_unchanged();
        let now = intent.borrow_and_update().clone();
        match manager.upgrade() {
            Some(manager) => manager.update_leader(&now),
            None => return,
        }

        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            changed = intent.changed() => if changed.is_err() { return },
        }
    }
}

/// The manager with an id in Raft.
pub(crate) fn find_by_raft_id(intent: &Intent, raft: u64) -> Option<(NodeId, &Node)> {
    let found = intent.nodes.iter().find(|(_, n)| n.raft == Some(raft));
    found.map(|(id, n)| (*id, n))
}

impl Manager {
    /// Translates Raft's leader into a node and its address, and notifies subscribers if that has changed.
    pub(crate) fn update_leader(&self, intent: &Intent) {
        let status = self.store.status();
        let other = || {
            let (node, manager) = find_by_raft_id(intent, status.leader?)?;
            let addr = manager.rpc.clone()?;
            Some(Leader::Other { node, addr })
        };
        let now = if status.leads {
            Leader::Me
        } else {
            other().unwrap_or_default()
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

    /// Whether this manager leads. It is false as soon as Raft has failed a request because the lead was lost, which
    /// is before [`Manager::leader`] changes.
    pub fn leads(&self) -> bool {
        *self.leader.borrow() == Leader::Me && self.store.watch_status().borrow().leads
    }

    /// Transfers leadership to `to`, or to the most up-to-date manager. Returns the new leader.
    ///
    /// Call it on the leader. If `to` is this manager, there is nothing to do, and the call succeeds.
    pub async fn transfer(&self, intent: &Intent, to: Option<NodeId>) -> Result<NodeId, ApiError> {
        let mut target = None;
        if let Some(node) = to {
            let raft_id = self.voter_raft_id(intent, node)?;
            if raft_id == self.own_raft_id() {
                return Ok(node);
            }
            target = Some(raft_id);
        } else if self.successor().is_none() {
            return Err(ApiError::new(
                Code::Conflict,
                "there is no other manager that could lead",
                "netctl cluster members\nnetctl node promote NODE",
            )
            .because("wrong_state")
            .about("cluster", "self"));
        }

        if !self.hand_over(target, Instant::now() + TRANSFER_TIMEOUT).await {
            return Err(ApiError::new(
                Code::Unavailable,
                format!("no other manager became leader within {} s", TRANSFER_TIMEOUT.as_secs()),
                "netctl cluster members\nit shows whether that node is reachable and has the whole log",
            ));
        }

        let leader = self.store.status().leader;
        let node = leader.and_then(|l| find_by_raft_id(intent, l)).map(|(id, _)| id);
        node.ok_or_else(|| {
            ApiError::new(
                Code::Unavailable,
                "this manager stepped down, and the new leader is not known yet",
                "netctl cluster members",
            )
        })
    }

    fn voter_raft_id(&self, intent: &Intent, node: NodeId) -> Result<u64, ApiError> {
        let raft = intent.nodes.get(&node).and_then(|n| n.raft);
        raft.filter(|r| self.store.status().conf.voters.contains(r))
            .ok_or_else(|| {
                ApiError::new(
                    Code::Conflict,
                    format!("{node} is not a voting manager"),
                    format!("netctl node promote {}", Word(&node)),
                )
                .because("wrong_state")
                .about("node", node)
            })
    }

    fn successor(&self) -> Option<u64> {
        membership::successor(&self.store.status())
    }

    /// Transfers leadership to `to`, or to any suitable voter. Returns whether another manager leads by `deadline`.
    async fn hand_over(&self, to: Option<u64>, deadline: Instant) -> bool {
        let mut status = self.store.watch_status();
        loop {
            // Retry, because Raft abandons a transfer after an election timeout, e.g. if the target is busy or has just
            // died.
            if let Some(to) = to.or_else(|| self.successor()) {
                self.store.input(Input::Transfer { to });
            }

            let remaining = deadline.saturating_duration_since(Instant::now());
            let done = status.wait_for(|s| !s.leads && s.leader.is_some());
            match tokio::time::timeout(remaining.min(TRANSFER_RETRY_INTERVAL), done).await {
                Ok(done) => return done.is_ok(),
                Err(_) if remaining > TRANSFER_RETRY_INTERVAL => {}
                Err(_) => return false,
            }
        }
    }

    /// The error for a write without a leader. `last` is the result of the last attempt.
    pub fn no_leader(&self, last: &str) -> ApiError {
        let status = self.store.status();
        let peers = self.peers.views();
        let is_reachable = |id: &&u64| **id == status.id || peers.get(id).is_some_and(|p| p.reached);
        let voters = status.conf.voters.len();
        let quorum = status.conf.quorum();
        let reached = status.conf.voters.iter().filter(is_reachable).count();

        let mut message =
            format!("the managers have no leader: {reached} of {voters} voters can be reached, {quorum} must agree");
        if !last.is_empty() {
            message.push_str(&format!(" (last tried: {last})"));
        }
        let hint = if reached < quorum {
            "netctl cluster members\nstart the managers that are away; if they are lost for good: netctl cluster init --force-new"
        } else {
            "again in a moment; netctl cluster members"
        };
        ApiError::new(Code::Unavailable, message, hint)
    }

    /// Transfers leadership before this manager stops.
    pub async fn step_down(&self) {
        if self.leads() && self.successor().is_some() {
            let done = self.hand_over(None, Instant::now() + SHUTDOWN_TRANSFER_TIMEOUT).await;
            tracing::info!(done, "handing over leadership before stopping");
        }
    }
}
