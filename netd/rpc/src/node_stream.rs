//! The opening of a byte stream to a local socket of another node.
//!
//! A stream has a TLS connection of its own on the gossip port. The first frame is a [`StreamRequest`], and the answer
//! a [`StreamAnswer`]. Raw bytes follow.

use std::num::NonZeroU16;

use model::{
    ApiError, EndpointId, Name, NodeId,
    api::CallerRole,
    intent::{Availability, Node},
};
use serde::{Deserialize, Serialize};

/// Maximum size of a request or an answer, in bytes.
pub const MAX_OPENING: usize = 16 << 10;

/// The sockets that other nodes may reach.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocalSocket {
    /// The socket of the named task runner. `None` means the default runner, netd-run.
    Runner(Option<Name>),
    /// `streams/NAME.sock` beside netd's socket. Its program may give the caller root on its node.
    Program(Name),
    /// One request to netd itself, which runs with this role at most.
    Api(CallerRole),
    /// A TCP port of a task.
    TaskPort(TaskPort),
}

/// The far end of a connection of `netctl forward`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TaskPort {
    /// The service that the task must belong to.
    pub service: Name,
    pub task: EndpointId,
    pub port: NonZeroU16,
    /// Whether to refuse a task that is starting, unhealthy or draining.
    pub must_be_ready: bool,
    /// Only check that the task listens, and do not connect to it.
    pub check: bool,
}

impl LocalSocket {
    /// Returns the least role that may open this socket on the node `target`. The role depends on the socket and not on
    /// the request, because a stream can carry any request.
    pub fn role(&self, target: Option<&Node>) -> CallerRole {
        let takes_tasks = |node: &Node| node.availability == Availability::Active && node.max_tasks != Some(0);
        match self {
            LocalSocket::Runner(_) | LocalSocket::TaskPort(_) => CallerRole::Operate,
            // On a node that takes tasks, the role `operate` can become root anyway, by starting a task.
            LocalSocket::Program(_) if target.is_some_and(takes_tasks) => CallerRole::Operate,
            LocalSocket::Program(_) => CallerRole::Administer,
            LocalSocket::Api(role) => *role,
        }
    }
}

/// Asks the node `to` to connect this stream to one of its local sockets.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamRequest<Caller> {
    /// The node whose socket took the client's request. Only a manager may name another than itself.
    pub from: NodeId,
    pub to: NodeId,
    pub socket: LocalSocket,
    pub caller: Caller,
    /// The HTTP method of the client's request. It is recorded in the audit log, with `path`.
    pub method: String,
    pub path: String,
}

pub type StreamAnswer = Result<(), ApiError>;

/// Whether a first frame is a [`StreamRequest`] rather than gossip. A request is a JSON object, whereas a gossip
/// message begins with the small number of its variant.
pub fn is_request(frame: &[u8]) -> bool {
    frame.starts_with(b"{") && frame.len() <= MAX_OPENING
}
