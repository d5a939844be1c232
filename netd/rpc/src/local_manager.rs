//! Lets a node's agent reach the manager in the same process without a socket. `netd-manager` implements the trait and
//! `netd-agent` calls it. The *dispatcher* is the part of a manager that serves the nodes' streams.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use model::{error::ApiError, ids::NodeId, intent::Role};
use netd_identity::{Csr, Issued};
use tokio::io::DuplexStream;

/// The local manager's dispatcher, so that a leader needs no socket to reach itself.
pub trait LocalDispatcher: Send + Sync {
    /// Opens a stream for this node, which knows the intent of `revision`.
    fn open(&self, node: NodeId, revision: u64, version: String) -> DuplexStream;
    /// Issues a certificate for this node, even if no other manager is reachable.
    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>>;
}

/// The manager running on this node.
#[derive(Clone)]
pub struct LocalManager {
    pub dispatcher: Arc<dyn LocalDispatcher>,
    /// Whether this manager is the Raft leader. If so, the node's stream stays inside this process.
    pub leads: bool,
}

impl std::fmt::Debug for LocalManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalManager")
            .field("leads", &self.leads)
            .finish_non_exhaustive()
    }
}
