//! The manager's interface to the node that it runs on. The daemon fills an [`OwnNode`] when it starts the manager, so
//! that this package needs no dependency on the agent or the API.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use futures_util::future::BoxFuture;
use model::{ApiError, Intent, NodeId, NodeRow};
use netd_gossip::facts::{self, Facts};
use netd_identity::{LockedNode, UnlockKey, Vault};
use netd_rpc::NodeAddresses;
use netd_support::sync::watch;

/// Answers a query from a node's stream: status code and JSON.
pub type QueryHandler = fn(axum::Router, NodeId, String) -> BoxFuture<'static, (u16, String)>;

/// The node that a manager runs on.
pub struct OwnNode {
    pub me: NodeId,
    /// The cluster's desired state, as this node knows it.
    pub intent: watch::Receiver<Arc<Intent>>,
    /// What gossip says about the nodes: their health and their endpoints.
    pub facts: watch::Receiver<Arc<Facts>>,
    pub addresses: watch::Receiver<NodeAddresses>,
    /// The nodes that have no stream to this leader. The manager writes it, and the agent's failure detection reads it.
    pub streamless: watch::Sender<BTreeSet<NodeId>>,
    /// The node's keys on disk.
    pub vault: Arc<Vault>,
    pub state_dir: PathBuf,
    /// The socket's API, which answers other nodes too.
    pub router: axum::Router,
    pub query: QueryHandler,
}

impl OwnNode {
    pub fn intent(&self) -> Arc<Intent> {
        self.intent.borrow().clone()
    }

    pub fn facts(&self) -> Arc<Facts> {
        self.facts.borrow().clone()
    }

    /// Returns the record that `node` gossips about itself.
    pub fn node_row<'a>(&self, facts: &'a Facts, node: NodeId) -> Option<&'a NodeRow> {
        facts::node_row(facts, node)
    }

    /// Seals this manager's keys on disk with `key`, or unseals them permanently for `None`.
    pub async fn seal(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        let about = LockedNode {
            cluster: self.intent().cluster.clone(),
            node: self.me,
        };
        let vault = self.vault.clone();
        let result = netd_support::sync::spawn_blocking(move || vault.keep_sealed(key.as_ref(), &about)).await;
        Ok(result.map_err(|e| ApiError::internal("sealing", e))??)
    }
}
