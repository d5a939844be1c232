//! Our own types for Raft's messages and entries. They keep bytes from the network or disk away from the library's
//! protobuf parser (RUSTSEC-2024-0437), and make the library replaceable.

use cluster::state::ConfChange;
use serde::{Deserialize, Serialize};

/// An entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Term of the leader that made it.
    pub term: u64,
    /// Place in the log, from 1.
    pub index: u64,
    pub body: EntryBody,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryBody {
    /// A new leader's first entry.
    Empty,
    /// A command of the state machine, encoded.
    Command(Vec<u8>),
    /// A change of voters.
    Conf(ConfChange),
}

/// Raft's membership. Stored in a log's first record and in every snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Conf {
    pub voters: Vec<u64>,
    pub learners: Vec<u64>,
    /// Voters of the configuration that is being left (joint consensus).
    pub outgoing: Vec<u64>,
    /// Outgoing voters that become learners.
    pub learners_next: Vec<u64>,
    /// The leader leaves the joint configuration by itself.
    pub auto_leave: bool,
}

impl Conf {
    /// The one voter of a new cluster.
    pub fn single(id: u64) -> Conf {
        Conf {
            voters: vec![id],
            ..Conf::default()
        }
    }

    /// Whether the membership is consistent. The library panics on one that is not.
    pub(super) fn is_sound(&self) -> bool {
        let lists = [&self.voters, &self.learners, &self.outgoing, &self.learners_next];
        if self.voters.is_empty() || !lists.into_iter().all(|ids| are_distinct_and_nonzero(ids)) {
            return false;
        }

        let learner_votes = self
            .learners
            .iter()
            .any(|id| self.voters.contains(id) || self.outgoing.contains(id));
        let next_learners_are_leaving = self
            .learners_next
            .iter()
            .all(|id| self.outgoing.contains(id) && !self.voters.contains(id));
        let is_joint = !self.outgoing.is_empty();
        !learner_votes && next_learners_are_leaving && (is_joint || !self.auto_leave)
    }

    /// Whether `id` is a voter, a learner or an outgoing voter.
    pub fn contains(&self, id: u64) -> bool {
        [&self.voters, &self.learners, &self.outgoing]
            .into_iter()
            .any(|ids| ids.contains(&id))
    }
}

fn are_distinct_and_nonzero(ids: &[u64]) -> bool {
    let mut sorted = ids.to_vec();
    sorted.sort_unstable();
    sorted.windows(2).all(|pair| pair[0] != pair[1]) && !ids.contains(&0)
}

/// The state that a voter must persist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HardState {
    /// Newest term seen.
    pub term: u64,
    /// The candidate voted for in that term, or 0.
    pub vote: u64,
    /// Highest index known to be committed.
    pub commit: u64,
}

/// The state after an entry, instead of the entries up to it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// Index of the last entry in it.
    pub index: u64,
    /// Its term.
    pub term: u64,
    /// The membership as of `index`.
    pub conf: Conf,
    /// The state machine, encoded.
    pub data: Vec<u8>,
}

/// The message kinds sent between managers. The library's other kinds are local, and proposals are forwarded
/// separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageKind {
    Append,
    AppendReply,
    /// Asks for a vote.
    Vote,
    VoteReply,
    /// Asks whether a vote would be given.
    PreVote,
    PreVoteReply,
    Snapshot,
    Heartbeat,
    HeartbeatReply,
    /// Requests a leadership transfer.
    TransferLeader,
    /// Stand for election now.
    TimeoutNow,
    /// Asks for an index that a linearizable read must wait for.
    ReadIndex,
    ReadIndexReply,
}

/// A message between managers. Which fields count depends on the kind (Ongaro, Raft thesis, figure 3.1 and 6.4).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub kind: MessageKind,
    pub from: u64,
    pub to: u64,
    /// Sender's term.
    pub term: u64,
    /// Term of the entry at `index`.
    pub log_term: u64,
    /// The index before `entries`, or the index that the message refers to.
    pub index: u64,
    /// Sender's commit index.
    pub commit: u64,
    /// Term of the entry at `commit`.
    pub commit_term: u64,
    /// Entries, contiguous.
    pub entries: Vec<Entry>,
    pub snapshot: Option<Snapshot>,
    /// Index from which a snapshot is wanted; 0: none is.
    pub request_snapshot: u64,
    pub reject: bool,
    /// The index at which the leader should retry.
    pub reject_hint: u64,
    /// Echoed in the reply.
    pub context: Vec<u8>,
}

/// First byte of an encoded [`Message`].
const FORMAT: u8 = 1;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Sent by a newer netd.
    #[error("a manager sent format {0}, this netd knows {FORMAT}; hint: upgrade this node")]
    Newer(u8),
    #[error("a manager's message cannot be read: {0}; hint: the same netd on all managers")]
    Malformed(String),
}

impl Message {
    pub fn encode(&self) -> Result<Vec<u8>, MessageError> {
        postcard::to_extend(self, vec![FORMAT]).map_err(|e| MessageError::Malformed(e.to_string()))
    }

    /// Only decodes. The content is validated when the message is handled.
    pub fn decode(bytes: &[u8]) -> Result<Message, MessageError> {
        match bytes.split_first() {
            Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
                Ok((message, [])) => Ok(message),
                Ok((_, rest)) => Err(MessageError::Malformed(format!("{} bytes too many", rest.len()))),
                Err(e) => Err(MessageError::Malformed(e.to_string())),
            },
            Some((&f, _)) if f > FORMAT => Err(MessageError::Newer(f)),
            Some((&f, _)) => Err(MessageError::Malformed(format!("format {f}"))),
            None => Err(MessageError::Malformed("empty".into())),
        }
    }
}
