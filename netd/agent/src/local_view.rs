//! The newest intent and facts that this node knows.
//!
//! The *intent* is the cluster state that the managers replicate: nodes, networks, services and placements. The
//! *facts* are what nodes gossip about themselves: their addresses, endpoints and health.

use std::sync::Arc;

use cluster::view::differ_in_remote_endpoints_alone;
use model::{Intent, NodeId};
use netd_gossip::facts::Facts;
use netd_support::sync::watch;

/// The cluster as one node sees it. Clones share the same channels.
#[derive(Clone)]
pub(crate) struct LocalView {
    me: NodeId,
    intent: watch::Receiver<Arc<Intent>>,
    facts: watch::Receiver<Arc<Facts>>,
}

impl LocalView {
    pub(crate) fn new(me: NodeId, intent: watch::Receiver<Arc<Intent>>, facts: watch::Receiver<Arc<Facts>>) -> Self {
        LocalView { me, intent, facts }
    }

    pub(crate) fn me(&self) -> NodeId {
        self.me
    }

    pub(crate) fn intent(&self) -> Arc<Intent> {
        self.intent.borrow().clone()
    }

    pub(crate) fn intent_changes(&self) -> watch::Receiver<Arc<Intent>> {
        self.intent.clone()
    }

    pub(crate) fn facts(&self) -> Arc<Facts> {
        self.facts.borrow().clone()
    }

    pub(crate) fn node_facts_changes(&self) -> NodeFactsChanges {
        NodeFactsChanges {
            me: self.me,
            facts: self.facts_changes(),
            latest: self.facts(),
        }
    }

    pub(crate) fn facts_changes(&self) -> watch::Receiver<Arc<Facts>> {
        self.facts.clone()
    }
}

/// Watches the facts, but ignores changes that concern only the endpoints of other nodes.
pub struct NodeFactsChanges {
    me: NodeId,
    facts: watch::Receiver<Arc<Facts>>,
    latest: Arc<Facts>,
}

impl NodeFactsChanges {
    /// Waits for a change since the last call. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        loop {
            self.facts.changed().await?;
            let facts = self.facts.borrow_and_update().clone();
            let before = std::mem::replace(&mut self.latest, facts);
            if !differ_in_remote_endpoints_alone(&before, &self.latest, self.me) {
                return Ok(());
            }
        }
    }
}
