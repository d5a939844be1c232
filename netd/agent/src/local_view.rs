//! The newest intent and facts that this node knows.

use std::sync::Arc;

use cluster::{rows::Facts, view::differ_in_remote_endpoints_alone};
use model::{Intent, NodeId};
use netd_sync::watch;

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
            seen: self.facts(),
        }
    }

    pub(crate) fn facts_changes(&self) -> watch::Receiver<Arc<Facts>> {
        self.facts.clone()
    }
}

/// Watches the facts without the endpoints of other nodes.
pub struct NodeFactsChanges {
    me: NodeId,
    facts: watch::Receiver<Arc<Facts>>,
    seen: Arc<Facts>,
}

impl NodeFactsChanges {
    /// Waits for a change since the last call. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        loop {
            self.facts.changed().await?;
            let now = self.facts.borrow_and_update().clone();
            let before = std::mem::replace(&mut self.seen, now);
            if !differ_in_remote_endpoints_alone(&before, &self.seen, self.me) {
                return Ok(());
            }
        }
    }
}
