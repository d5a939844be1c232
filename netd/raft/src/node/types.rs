//! The interface of a [`RaftNode`](super::RaftNode): its settings, inputs, outputs, errors and status.

use std::time::Duration;

use cluster::state::{CodecError, Command, ConfChange, RequestOutcome, SnapshotError};

use crate::{
    log::{self, LogError},
    peer::{Conf, Message, RaftError},
};

/// Settings for creating or opening a node.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// When snapshots are made.
    pub limits: Limits,
    pub log: log::Options,
}

/// Snapshot thresholds and log retention. May change while the manager runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Entries between snapshots, at least 1. Default 10,000.
    pub entries: u64,
    /// Bytes of commands that also trigger a snapshot, at least 1. Default 16 MiB.
    pub octets: usize,
    /// Entries kept before a snapshot, as far as they fit into `octets`. A manager that lags further gets the snapshot.
    /// Default 5,000.
    pub retain: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            entries: 10_000,
            octets: 16 << 20,
            retain: 5_000,
        }
    }
}

/// An event or a request for `RaftNode::handle`.
#[derive(Debug, Clone)]
pub enum Input {
    /// The time given by `RaftNode::next` has come.
    Tick,
    /// A message of another manager.
    Message {
        /// The sender's authenticated Raft id.
        from: u64,
        message: Box<Message>,
    },
    /// Proposes a command. Answered by [`Output::Answer`].
    Propose {
        /// Random id: the same one sent again, here or to another manager, is applied once.
        request: u128,
        command: Box<Command>,
    },
    /// Requests a linearizable read. Answered by [`Output::Read`].
    Read {
        /// Chosen by the caller.
        id: u64,
    },
    /// Changes the membership. Answered by [`Output::Changed`].
    Change {
        /// Chosen by the caller.
        request: u128,
        /// A single step applies directly; several use joint consensus.
        change: ConfChange,
        /// Proceed even if the remaining voters have no reachable majority.
        force: bool,
    },
    /// Transfers leadership to another voter. The status shows the result within an election timeout.
    Transfer {
        /// Raft id.
        to: u64,
    },
    /// A message to another manager was lost.
    Unreachable {
        /// Raft id.
        id: u64,
    },
    /// The result of a snapshot transfer.
    SnapshotSent {
        /// Raft id.
        id: u64,
        arrived: bool,
    },
    /// A round trip to another manager was measured.
    RoundTrip {
        /// Raft id.
        id: u64,
        took: Duration,
    },
}

/// An action for the caller. Handle outputs in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Output {
    /// A message to send. It may go out at once, since all that it depends on is durable. Loss is tolerated.
    Send(Message),
    /// The result of a proposal.
    Answer {
        request: u128,
        /// `Ok` once the entry is committed, durable and applied.
        answer: Result<RequestOutcome, RequestError>,
    },
    /// A read may be answered from the state as it is now.
    Read {
        id: u64,
        /// Index of the last entry in the state.
        answer: Result<u64, RequestError>,
    },
    /// The result of a membership change.
    Changed {
        request: u128,
        /// The new membership.
        answer: Result<Conf, RequestError>,
    },
}

/// Why a request failed, or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// Another manager leads, or nobody does. Nothing was changed.
    #[error("this manager does not lead; hint: ask the leader: netctl cluster members")]
    NotLeader {
        /// The leader's Raft id, if known.
        leader: Option<u64>,
    },
    /// Leadership changed in flight, so the request may or may not commit. Retrying under the same id is safe.
    #[error("the leader changed while the change was under way, it may have been made; hint: repeat it")]
    Unknown {
        /// Raft id of the one that leads now, if known.
        leader: Option<u64>,
    },
    /// Too many requests are pending. Nothing was changed.
    #[error("too many changes wait for a majority of the managers; try: netctl cluster members")]
    Overloaded,
    /// This manager's disk is full. Nothing was changed.
    #[error("the disk of the leader is full; hint: free some space there")]
    DiskFull,
    /// The command is too long. Nothing was changed.
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// The membership change is not allowed. Nothing was changed.
    #[error("{}", model::hint::inline(why, hint))]
    Members { why: String, hint: String },
}

/// A fatal error. After one from `RaftNode::process_ready`, the disk's content is unknown and the process must exit.
#[derive(Debug, thiserror::Error)]
pub enum RaftNodeError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The state machine's snapshot cannot be encoded or decoded.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// A command in the log cannot be decoded.
    #[error(transparent)]
    Command(#[from] CodecError),
    /// An earlier call failed.
    #[error("this manager stopped after an earlier failure; hint: start netd again")]
    Failed,
}

/// A manager's view of Raft and its members.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Status {
    /// Its own Raft id.
    pub id: u64,
    pub term: u64,
    /// Raft id of the leader, if known.
    pub leader: Option<u64>,
    pub leads: bool,
    /// Last entry, committed or not.
    pub last_index: u64,
    /// Last entry that is known to be committed.
    pub commit: u64,
    /// Last entry that the state contains.
    pub applied: u64,
    pub conf: Conf,
    /// The other members, by Raft id.
    pub members: Vec<MemberStatus>,
    /// Its disk is full, so it stores no change until there is room.
    pub disk_full: bool,
    /// The election timeout is between `ELECTION_TICKS` and twice as many ticks.
    pub tick_ms: u64,
}

/// What a manager knows about another Raft member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    /// Raft id.
    pub id: u64,
    /// Whether the member is a voter.
    pub voter: bool,
    /// It was heard within the last election timeout. Followers hear from their leader alone.
    pub heard: bool,
    /// Median of the last round trips, if measured.
    pub round_trip: Option<Duration>,
    /// The last entry that it is known to have written. Only the leader knows this.
    pub matched: Option<u64>,
    /// A snapshot is in flight to it. Only the leader knows this.
    pub snapshot: bool,
}

impl Conf {
    /// The size of a majority. During joint consensus, that of the new voters.
    pub fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// How many voters may fail without losing the quorum.
    pub fn tolerated(&self) -> usize {
        self.voters.len().saturating_sub(self.quorum())
    }
}
