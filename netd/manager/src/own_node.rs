//! The manager's interface to the node that it runs on.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc};

use cluster::{rows::Facts, view};
use futures_util::future::BoxFuture;
use model::{ApiError, Intent, NodeId, NodeRow};
use netd_identity::{LockedNode, UnlockKey, Vault};
use netd_rpc::NodeAddresses;
use netd_sync::watch;

/// Answers a query from a node's stream: status code and JSON.
pub type QueryHandler = fn(axum::Router, NodeId, String) -> BoxFuture<'static, (u16, String)>;

/// The node that a manager runs on.
pub struct OwnNode {
    pub me: NodeId,
    pub intent: watch::Receiver<Arc<Intent>>,
    pub facts: watch::Receiver<Arc<Facts>>,
    pub addresses: watch::Receiver<NodeAddresses>,
    /// Tells the node's judge which nodes have no stream to this leader.
    pub streamless: watch::Sender<BTreeSet<NodeId>>,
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

    pub fn node_row<'a>(&self, facts: &'a Facts, node: NodeId) -> Option<&'a NodeRow> {
        view::node_row(facts, node)
    }

    /// Seals this manager's keys on disk with `key`, or unseals them permanently for `None`.
    pub async fn seal(&self, key: Option<UnlockKey>) -> Result<(), ApiError> {
        let about = LockedNode {
            cluster: self.intent().cluster.clone(),
            node: self.me,
        };
        let vault = self.vault.clone();
        let done = tokio::task::spawn_blocking(move || vault.keep_sealed(key.as_ref(), &about)).await;
        Ok(done.map_err(|e| ApiError::internal("sealing", e))??)
    }
}
