//! What happens next.

use std::{cmp::Ordering, rc::Rc};

use cluster::{
    gossip::{Comparison, TcpMessage},
    membership::PingOutcome,
    raft::Message,
    raft_node::RequestError,
    state::{Command, RequestOutcome},
};
use model::{NodeId, intent::IntentDelta};

/// What a client sends.
#[derive(Debug, Clone)]
pub(crate) enum ClientRequest {
    /// A command.
    Propose(Box<Command>),
    /// A read of a register.
    Read(u8),
    /// Under which id in Raft a node is now.
    Raft(NodeId),
}

/// What a client is told.
#[derive(Debug, Clone)]
pub(crate) enum ClientReply {
    /// What became of its command.
    Done(RequestOutcome),
    /// What it read, and where in the log.
    Read(u64, u64),
    /// Why there is no answer.
    Not(RequestError),
    /// The host is no manager.
    Nobody,
}

/// One end of a comparison's connection. It travels with the only message in flight, so a lost message leaves no state behind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamEnd {
    /// A restart of the host breaks the connection.
    pub boot: u32,
    pub state: Comparison,
}

/// What agents send each other.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// SWIM or rows, unsealed.
    Datagram(Rc<[u8]>),
    /// A message of a comparison, with the sender's end and the receiver's.
    Stream([StreamEnd; 2], Box<TcpMessage>),
    /// The outcome of a ping that the receiver started during `boot`.
    Pinged {
        boot: u32,
        node: NodeId,
        outcome: PingOutcome,
    },
    /// Has the intent changed since this revision?
    Pull(u64),
    /// It has.
    View(Box<IntentDelta>),
}

/// See the module.
#[derive(Debug)]
pub(crate) enum Event {
    /// The script's next act.
    Act(usize),
    /// A manager's thread goes round.
    Run { host: usize, boot: u32 },
    /// A message of Raft comes.
    Raft { to: usize, message: Box<Message> },
    /// What became of a snapshot.
    Sent {
        host: usize,
        boot: u32,
        id: u64,
        arrived: bool,
    },
    /// A client's request comes.
    Ask {
        host: usize,
        client: usize,
        request: u128,
        ask: ClientRequest,
    },
    /// Its answer comes.
    Told {
        client: usize,
        request: u128,
        told: ClientReply,
    },
    /// A client tries (again).
    Try { client: usize, request: u128, turn: u32 },
    /// A host is switched on.
    Boot { host: usize, boot: u32 },
    /// An agent goes round.
    Agent { host: usize, boot: u32 },
    /// An agent's packet comes.
    Packet { from: usize, to: usize, packet: Packet },
}

/// An event and its time; those of one time in the order in which they were planned.
#[derive(Debug)]
pub(crate) struct Planned {
    /// µs.
    pub at: u64,
    /// Order.
    pub seq: u64,
    /// What.
    pub event: Event,
}

impl PartialEq for Planned {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.seq) == (other.at, other.seq)
    }
}

impl Eq for Planned {}

impl PartialOrd for Planned {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Planned {
    /// The earliest is the greatest: for a heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.seq).cmp(&(self.at, self.seq))
    }
}
