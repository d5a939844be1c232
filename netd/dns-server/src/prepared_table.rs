//! Keeps [`PreparedNames`] for the namespaces in which the kernel does not answer.
//!
//! [`PreparedNames`] is a hash table of ready-made answers, with the entries that the kernel's DNS program
//! would have. It is only a fast path: while it lags behind a change, the [`NameTable`] answers.

use std::{
    collections::BTreeSet,
    sync::{Arc, RwLock, RwLockReadGuard},
};

use dns::{NameTable, PreparedNames, View, kernel_table::KernelTable};
use model::Vni;
use netd_support::sync::watch;

pub(super) struct Prepared {
    /// What `names` was built from.
    source: KernelTable,
    pub(super) names: PreparedNames,
}

pub(super) struct PreparedTable {
    current: RwLock<Prepared>,
    networks: watch::Sender<BTreeSet<Vni>>,
}

impl PreparedTable {
    pub(super) fn new() -> Self {
        PreparedTable {
            current: RwLock::new(Prepared {
                source: KernelTable::default(),
                names: PreparedNames::new(rand::random()),
            }),
            networks: watch::Sender::default(),
        }
    }

    /// Returns the prepared names, or `None` if they are being updated or do not yet match `table` and `view`.
    /// So no query waits, and none gets a stale answer.
    pub(super) fn get(&self, table: &Arc<NameTable>, view: &View) -> Option<RwLockReadGuard<'_, Prepared>> {
        let current = self.current.try_read().ok()?;
        let KernelTable { names, networks, .. } = &current.source;
        let is_current = Arc::ptr_eq(names, table) && view.networks.iter().all(|vni| networks.contains(vni));
        is_current.then_some(current)
    }

    /// Sets the networks whose names to prepare. [`Self::run`] does the work.
    pub(super) fn prepare(&self, networks: BTreeSet<Vni>) {
        self.networks
            .send_if_modified(|old| std::mem::replace(old, networks) != *old);
    }

    /// Follows the table until its sender is dropped. Sleeps while no network is wanted.
    pub(super) async fn run(self: Arc<Self>, mut table: watch::Receiver<Arc<NameTable>>) {
        let mut networks = self.networks.subscribe();
        let mut is_wanted = false;
        // `prepare` may have run before this task.
        networks.mark_changed();
        loop {
            let changed = tokio::select! {
                changed = networks.changed() => changed,
                changed = table.changed(), if is_wanted => changed,
            };
            if changed.is_err() {
                return;
            }

            let networks = networks.borrow_and_update().clone();
            is_wanted = !networks.is_empty();
            let names = if is_wanted {
                table.borrow_and_update().clone()
            } else {
                Arc::default()
            };
            let wanted = KernelTable {
                names,
                networks,
                services_only: false,
            };
            let this = self.clone();
            if super::blocking(move || this.update(wanted)).await.is_none() {
                return;
            }
        }
    }

    fn update(&self, wanted: KernelTable) {
        // Computing the difference takes only the read lock, which does not keep queries out.
        let Ok(changes) = self.current.read().map(|old| wanted.changes_since(&old.source)) else {
            return;
        };
        if let Ok(mut current) = self.current.write() {
            current.names.apply(&changes);
            current.source = wanted;
        }
    }
}
