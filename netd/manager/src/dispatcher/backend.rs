//! The interface through which the dispatcher reaches its manager.

use std::{net::SocketAddr, sync::Arc};

use cluster::state::Secret;
use futures_util::future::BoxFuture;
use model::{
    api::NodeHealth,
    error::ApiError,
    ids::{NodeId, Vni},
    intent::{Availability, Intent, Role},
};
use netd_identity::{ClusterSecrets, Csr, Issued, PeerId};
use tokio::sync::watch;

/// A node that asks to be let in. Its token was good here; the log looks at it again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newcomer {
    /// The token's secret.
    pub secret: Secret,
    /// Host name.
    pub hostname: String,
    /// The token's role.
    pub role: Role,
    /// Public key, 32 octets.
    pub key: Vec<u8>,
    /// Where it would serve the managers' RPC, `ip:port`.
    pub rpc: Option<String>,
    /// What it begins with, if it is new.
    pub availability: Availability,
}

/// A connection whose peer showed its certificate.
pub(crate) type PeerStream = tokio_rustls::server::TlsStream<tokio::net::TcpStream>;

/// Who leads the managers, as one of them knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Leader {
    /// Nobody, as far as is known.
    #[default]
    Nobody,
    /// This very manager.
    Me,
    /// Another one.
    Other {
        /// Node.
        node: NodeId,
        /// Its RPC, `ip:port`.
        addr: String,
    },
}

/// What the hub needs of the manager that it runs in.
pub trait DispatcherBackend: Send + Sync + 'static {
    /// The newest intent.
    fn intent(&self) -> watch::Receiver<Arc<Intent>>;
    /// What managers keep secret.
    fn secrets(&self) -> Result<Arc<ClusterSecrets>, ApiError>;
    /// Certifies a node that the intent has.
    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>>;
    /// Lets a node in; done when the log has it. The same key twice gives the same id.
    fn add_node(&self, node: Newcomer) -> BoxFuture<'_, Result<NodeId, ApiError>>;
    /// Takes a node out that wants to leave.
    fn remove_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Gives a node one more address block of a network: its number.
    fn need_block(&self, node: NodeId, vni: Vni) -> BoxFuture<'_, Result<u32, ApiError>>;
    /// Takes blocks back from a node that does not use them.
    fn release_blocks(&self, node: NodeId, vni: Vni, blocks: Vec<u32>) -> BoxFuture<'_, Result<(), ApiError>>;
    /// Answers a read of a path such as `/v1/services/web/tasks` for a node: HTTP status and JSON.
    fn query(&self, node: NodeId, path: String) -> BoxFuture<'_, (u16, String)>;
    /// A node's gossip address, when it is known.
    fn gossip_of(&self, _node: NodeId) -> Option<SocketAddr> {
        None
    }
    /// How a node is seen by this manager's gossip.
    fn health(&self, node: NodeId) -> NodeHealth;
    /// Who leads the managers.
    fn leader(&self) -> watch::Receiver<Leader>;
    /// A manager that has no log wants an id in Raft that never voted.
    fn raft_id(&self, node: NodeId, old: u64) -> BoxFuture<'_, Result<u64, ApiError>>;
    /// Takes Raft's messages from another manager until its stream ends.
    fn raft(&self, stream: PeerStream, peer: PeerId, from: u64, to: u64) -> BoxFuture<'_, std::io::Result<()>>;
    /// Answers requests that another manager passes on, until its stream ends.
    fn http(&self, stream: PeerStream, peer: PeerId) -> BoxFuture<'_, std::io::Result<()>>;
}
