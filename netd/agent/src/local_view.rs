//! The newest intent and facts that this node knows.

use std::sync::Arc;

use cluster::rows::Facts;
use model::{Intent, NodeId};
use tokio::sync::watch;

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

    pub(crate) fn facts_changes(&self) -> watch::Receiver<Arc<Facts>> {
        self.facts.clone()
    }
}
