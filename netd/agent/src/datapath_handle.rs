//! The agent's handle to the running reconciler: wakes it, and reads the results of its passes.
//!
//! The reconciler programs the kernel. A *pass* is one run in which it makes the kernel match this node's
//! view of the cluster.

use std::{collections::BTreeMap, sync::Arc};

use netd_support::sync::watch;

use crate::{
    datapath::{ChosenDatapath, Reconcile, Reconciled},
    endpoints::LocalEndpoints,
    local_view::LocalView,
};

pub struct DatapathHandle {
    reconciler: Arc<dyn Reconcile>,
    status: watch::Receiver<Arc<Reconciled>>,
}

impl DatapathHandle {
    pub(crate) fn new(reconciler: Arc<dyn Reconcile>) -> Self {
        let status = reconciler.status();
        DatapathHandle { reconciler, status }
    }

    pub fn chosen(&self) -> &ChosenDatapath {
        self.reconciler.chosen()
    }

    /// See [`Reconcile::resync`].
    pub fn resync(&self) {
        self.reconciler.resync();
    }

    /// Stops the reconciler, and leaves the kernel as it is. Blocking.
    pub fn stop(&self) {
        self.reconciler.stop();
    }

    /// The kernel's counters that are not 0. Blocking.
    pub fn counters(&self) -> BTreeMap<String, u64> {
        self.reconciler.counters()
    }

    /// Reads [`Self::counters`] on a thread that may block.
    pub async fn read_counters(&self) -> BTreeMap<String, u64> {
        let reconciler = self.reconciler.clone();
        netd_support::sync::spawn_blocking(move || reconciler.counters())
            .await
            .unwrap_or_default()
    }

    /// Requests a pass for which a client is waiting.
    pub(crate) fn hurry(&self) {
        self.reconciler.hurry();
    }

    pub(crate) fn facts_changed(&self) {
        self.reconciler.facts_changed();
    }

    /// The reconciler itself, for work on another thread.
    pub(crate) fn reconciler(&self) -> Arc<dyn Reconcile> {
        self.reconciler.clone()
    }

    /// The result of the last pass.
    pub(crate) fn status(&self) -> Arc<Reconciled> {
        self.status.borrow().clone()
    }

    pub(crate) fn status_changes(&self) -> watch::Receiver<Arc<Reconciled>> {
        self.status.clone()
    }

    pub(crate) fn attachment_changes(&self) -> AttachmentChanges {
        AttachmentChanges::new(self.status_changes())
    }

    /// Waits until one pass has finished. Fails if the reconciler stops before that.
    pub(crate) async fn wait_for_first_pass(&self) -> Result<(), watch::error::RecvError> {
        self.status_changes()
            .wait_for(|pass| pass.writes.runs > 0)
            .await
            .map(drop)
    }

    /// Wakes the reconciler whenever one of its inputs changes.
    pub(crate) async fn wake_on_changes(&self, view: &LocalView, endpoints: &LocalEndpoints) {
        let mut intent = view.intent_changes();
        let mut facts = view.facts_changes();
        let mut endpoints = endpoints.changes();
        loop {
            let changed = tokio::select! {
                changed = intent.changed() => changed.map(|()| self.reconciler.intent_changed()),
                changed = facts.changed() => changed.map(|()| self.reconciler.facts_changed()),
                changed = endpoints.changed() => changed.map(|()| self.reconciler.facts_changed()),
            };
            if changed.is_err() {
                return;
            }
        }
    }
}

/// Watches [`Reconciled::attached`], [`Reconciled::impaired`] and what the DNS server needs. Most passes
/// leave them as they are.
pub(crate) struct AttachmentChanges {
    status: watch::Receiver<Arc<Reconciled>>,
    previous: Arc<Reconciled>,
}

impl AttachmentChanges {
    fn new(status: watch::Receiver<Arc<Reconciled>>) -> Self {
        let previous = status.borrow().clone();
        AttachmentChanges { status, previous }
    }

    /// Waits for a change since the last call. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Result<(), watch::error::RecvError> {
        let current = self
            .status
            .wait_for(|current| {
                current.attached != self.previous.attached
                    || current.impaired != self.previous.impaired
                    || current.shut_in != self.previous.shut_in
                    || current.egress_resolvers != self.previous.egress_resolvers
            })
            .await?
            .clone();
        self.previous = current;
        Ok(())
    }
}
