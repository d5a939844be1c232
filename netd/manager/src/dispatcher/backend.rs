//! The interface through which the dispatcher, which serves the nodes' streams, reaches the rest of its manager.
//! `ManagerBackend` implements it on top of the Raft log, and the dispatcher's tests have their own implementation.

use std::{net::SocketAddr, sync::Arc};

use cluster::{addresses::AddressRequest, fences::FenceId, recovery::Survivor, state::Secret};
use futures_util::future::BoxFuture;
use model::{
    api::NodeHealth,
    error::ApiError,
    ids::{NodeId, Vni},
    intent::{Availability, Intent, Role},
};
use netd_identity::{ClusterSecrets, Csr, Issued, PeerId};
use netd_support::sync::watch;

/// A joining node whose token passed the local check. The state machine checks it again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Newcomer {
    /// The token's secret.
    pub secret: Secret,
    /// Host name.
    pub hostname: String,
    /// The token's role.
    pub role: Role,
    /// The 32-byte public key.
    pub key: Vec<u8>,
    /// Where it would serve the managers' RPC, `ip:port`.
    pub rpc: Option<String>,
    /// Applies only to a new node.
    pub availability: Availability,
    /// Its release. A node that names none is refused.
    pub version: Option<String>,
    pub behind_nat: bool,
}

/// A connection whose peer showed its certificate.
pub(crate) type PeerStream = tokio_rustls::server::TlsStream<tokio::net::TcpStream>;

/// The leader, as one manager sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Leader {
    /// No leader is known.
    #[default]
    Nobody,
    Me,
    Other {
        node: NodeId,
        /// Its RPC, `ip:port`.
        addr: String,
    },
}

/// The dispatcher's interface to its manager.
pub trait DispatcherBackend: Send + Sync + 'static {
    /// Subscribes to the intent, the cluster's desired state.
    fn intent(&self) -> watch::Receiver<Arc<Intent>>;

    /// Returns the CA, the join tokens and the gossip keys.
    fn secrets(&self) -> Result<Arc<ClusterSecrets>, ApiError>;

    /// Issues a certificate for a member of the cluster.
    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>>;

    /// Adds a node and waits for the commit. The same key always gives the same id.
    fn add_node(&self, node: Newcomer) -> BoxFuture<'_, Result<NodeId, ApiError>>;

    /// Removes a node at its own request.
    fn remove_node(&self, node: NodeId) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Assigns another address block to a node and returns its number.
    fn need_block(&self, node: NodeId, vni: Vni) -> BoxFuture<'_, Result<u32, ApiError>>;

    /// Takes blocks back from a node that does not use them.
    fn release_blocks(&self, node: NodeId, vni: Vni, blocks: Vec<u32>) -> BoxFuture<'_, Result<(), ApiError>>;

    /// Gives or takes back single addresses, and returns the revision that has the result.
    fn request_addresses(
        &self,
        node: NodeId,
        vni: Vni,
        request: AddressRequest,
    ) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// The newest revision, as a majority confirms it after the call.
    fn lease(&self) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// Lets the replacements of a cut-off node's tasks start. Returns the revision that has the result.
    fn lift_fence(&self, fence: FenceId) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// Merges what a node knows into a log that was restored from a backup. Returns the revision that has the result.
    fn meet(&self, node: NodeId, survivor: Box<Survivor>) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// Answers a read of a path such as `/v1/services/web/tasks` for a node: HTTP status and JSON.
    fn query(&self, node: NodeId, path: String) -> BoxFuture<'_, (u16, String)>;

    /// A node's gossip address, when it is known.
    fn gossip_of(&self, _node: NodeId) -> Option<SocketAddr> {
        None
    }

    /// How a node is seen by this manager's gossip.
    fn health(&self, node: NodeId) -> NodeHealth;

    /// Subscribes to changes of the leader.
    fn leader(&self) -> watch::Receiver<Leader>;

    /// Gives a manager without a log a Raft id that has never voted.
    fn raft_id(&self, node: NodeId, old: u64) -> BoxFuture<'_, Result<u64, ApiError>>;

    /// Takes Raft's messages from another manager until its stream ends.
    fn raft(&self, stream: PeerStream, peer: PeerId, from: u64, to: u64) -> BoxFuture<'_, std::io::Result<()>>;

    /// Answers requests that another manager passes on, until its stream ends.
    fn http(&self, stream: PeerStream, peer: PeerId) -> BoxFuture<'_, std::io::Result<()>>;
}
