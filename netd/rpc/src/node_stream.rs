//! The opening of a byte stream to a local socket of another node.
//!
//! A stream has a TLS connection of its own on the gossip port. The first frame is a [`StreamRequest`], and the answer
//! a [`StreamAnswer`]. Raw bytes follow.

use model::{
    ApiError, Name, NodeId,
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
    /// `None` means netd-run.
    Runner(Option<Name>),
    /// `streams/NAME.sock` beside netd's socket. Its program may give the caller root on its node.
    Program(Name),
    /// One request to netd itself, which runs with this role at most.
    Api(CallerRole),
}

impl LocalSocket {
    /// The least role of a caller. It belongs to the socket, because a stream can carry any request.
    pub fn role(&self, on: Option<&Node>) -> CallerRole {
        let takes_tasks = |node: &Node| node.availability == Availability::Active && node.max_tasks != Some(0);
        match self {
            LocalSocket::Runner(_) => CallerRole::Operate,
            // There, `operate` can become root by a task anyway.
            LocalSocket::Program(_) if on.is_some_and(takes_tasks) => CallerRole::Operate,
            LocalSocket::Program(_) => CallerRole::Administer,
            LocalSocket::Api(role) => *role,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamRequest<Caller> {
    /// The node whose socket took the client's request. Only a manager may name another than itself.
    pub from: NodeId,
    pub to: NodeId,
    pub socket: LocalSocket,
    pub caller: Caller,
    /// With `path`, the client's request for the audit log.
    pub method: String,
    pub path: String,
}

pub type StreamAnswer = Result<(), ApiError>;

/// Whether a frame opens a stream. A gossip message begins with the small number of its variant.
pub fn is_request(frame: &[u8]) -> bool {
    frame.starts_with(b"{") && frame.len() <= MAX_OPENING
}
