//! A node's access to its own manager part, without a socket.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use model::{error::ApiError, ids::NodeId, intent::Role};
use netd_identity::{Csr, Issued};
use tokio::io::DuplexStream;

/// The dispatcher of this node's own manager part, so that a leading manager needs no socket to speak with itself.
pub trait LocalDispatcher: Send + Sync {
    /// Opens a stream for this node, which knows the intent of `revision`.
    fn open(&self, node: NodeId, revision: u64, version: String) -> DuplexStream;
    /// Certifies this node, also while no other manager is reached.
    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>>;
}

/// This node's own manager part.
#[derive(Clone)]
pub struct LocalManager {
    pub dispatcher: Arc<dyn LocalDispatcher>,
    /// A leader's own stream stays inside this process.
    pub leads: bool,
}

impl std::fmt::Debug for LocalManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LocalManager")
            .field("leads", &self.leads)
            .finish_non_exhaustive()
    }
}
