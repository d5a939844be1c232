//! The events and messages of the simulation.

use std::{cmp::Ordering, rc::Rc};

use cluster::state::{Command, RequestOutcome};
use model::{NodeId, intent::IntentDelta};
use netd_gossip::{
    membership::PingOutcome,
    node::{Comparison, TcpMessage},
};
use netd_raft::{node::RequestError, peer::Message};

#[derive(Debug, Clone)]
pub(crate) enum ClientRequest {
    Propose(Box<Command>),
    /// A read of a register.
    Read(u8),
    /// Asks for a node's current Raft id.
    Raft(NodeId),
}

#[derive(Debug, Clone)]
pub(crate) enum ClientReply {
    /// The command's outcome.
    Done(RequestOutcome),
    /// The value read and its log index.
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

/// A node's request that a leader confirm its view.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseRequest {
    pub host: usize,
    pub boot: u32,
    /// The lease counts from this time, µs.
    pub asked_at: u64,
}

/// A message between agents.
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
    /// The reply to `Pull`.
    View(Box<IntentDelta>),
    AskLease(LeaseRequest),
    /// The reply to `AskLease`, with the leader's revision.
    Lease(LeaseRequest, u64),
}

#[derive(Debug)]
pub(crate) enum Event {
    /// The script's next act.
    Act(usize),
    /// A manager runs one iteration.
    Run { host: usize, boot: u32 },
    /// A message of Raft comes.
    Raft { to: usize, message: Box<Message> },
    /// The outcome of sending a snapshot.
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
    /// A reply reaches a client.
    Told {
        client: usize,
        request: u128,
        told: ClientReply,
    },
    /// A client tries (again).
    Try { client: usize, request: u128, turn: u32 },
    /// A host is switched on.
    Boot { host: usize, boot: u32 },
    /// An agent runs one round.
    Agent { host: usize, boot: u32 },
    /// An agent's packet comes.
    Packet { from: usize, to: usize, packet: Packet },
}

/// A scheduled event. Events with the same time run in the order of scheduling.
#[derive(Debug)]
pub(crate) struct Planned {
    /// µs.
    pub at: u64,
    pub seq: u64,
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
    /// Reversed, so that a max-heap yields the earliest event.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.seq).cmp(&(self.at, self.seq))
    }
}
