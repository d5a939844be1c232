//! Accessors for a Raft peer's status and its followers' progress.

use raft::{ProgressState, StateRole};

use super::{Entry, HardState, RaftPeer, convert};

/// A peer's role and log position at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RaftStatus {
    pub term: u64,
    /// The leader's Raft id, if known.
    pub leader: Option<u64>,
    pub leads: bool,
    /// Last entry, committed or not.
    pub last_index: u64,
    /// Last entry that is committed.
    pub commit: u64,
    /// Last entry that was applied.
    pub applied: u64,
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
}

/// A member's replication progress, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Raft id.
    pub id: u64,
    /// Last entry that it is known to have written.
    pub matched: u64,
    /// Whether a snapshot is in flight to the member.
    pub snapshot: bool,
}

impl RaftPeer {
    /// Raft id.
    pub fn id(&self) -> u64 {
        self.id
    }

    pub fn status(&self) -> RaftStatus {
        let raft = &self.node.raft;
        let conf = self.conf();
        RaftStatus {
            term: raft.term,
            leader: self.leader(),
            leads: self.is_leader(),
            last_index: raft.raft_log.last_index(),
            commit: raft.raft_log.committed,
            applied: raft.raft_log.applied(),
            voters: conf.voters.clone(),
            learners: conf.learners.clone(),
        }
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The leader's Raft id, if known.
    pub fn leader(&self) -> Option<u64> {
        let id = self.node.raft.leader_id;
        (id != 0).then_some(id)
    }

    /// The hard state as of the last write.
    pub fn hard(&self) -> HardState {
        self.node.store().hard
    }

    /// Last entry that is known to be committed.
    pub fn commit(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Last entry, committed or not.
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// A written entry that is not yet compacted. Returns `None` while a leader's snapshot awaits its write, because
    /// that replaces all entries, even uncommitted ones.
    pub fn entry(&self, index: u64) -> Option<Entry> {
        if self.node.raft.raft_log.unstable.snapshot.is_some() {
            return None;
        }
        self.node.store().entry(index).and_then(convert::entry_from_pb)
    }

    pub fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether this node leads and has committed an entry of its term: before that it does not know what is committed.
    pub fn is_settled(&self) -> bool {
        self.is_leader() && self.node.raft.commit_to_current_term()
    }

    /// Whether a membership change may be waiting in the log. A new leader assumes so until it has applied the
    /// entries that it inherited.
    pub fn has_pending_conf_change(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// The target of a leadership transfer in progress.
    pub fn transfer_target(&self) -> Option<u64> {
        self.node.raft.lead_transferee
    }

    /// Whether `ready` has work.
    pub fn has_ready(&self) -> bool {
        self.writing.is_none() && (self.deferred_timeout_now.is_some() || self.node.has_ready())
    }

    /// The other members' progress, by id. Only a leader has it.
    pub fn progress(&self) -> Vec<Progress> {
        if !self.is_leader() {
            return Vec::new();
        }
        let all = self.node.raft.prs().iter();
        let mut out: Vec<Progress> = all
            .filter(|(id, _)| **id != self.id)
            .map(|(id, progress)| Progress {
                id: *id,
                matched: progress.matched,
                snapshot: progress.state == ProgressState::Snapshot,
            })
            .collect();
        out.sort_unstable_by_key(|progress| progress.id);
        out
    }
}
