//! Keeps [`PreparedNames`] for the namespaces in which the kernel does not answer.

use std::{
    collections::BTreeSet,
    sync::{Arc, RwLock, RwLockReadGuard},
};

use dns::{NameTable, PreparedNames, View, kernel_table::KernelTable};
use model::Vni;
use netd_sync::watch;

pub(super) struct Prepared {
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

    /// Returns `None` until it has caught up with `table` and `view`. So no query waits, and none gets a stale answer.
    pub(super) fn get(&self, table: &Arc<NameTable>, view: &View) -> Option<RwLockReadGuard<'_, Prepared>> {
        let current = self.current.try_read().ok()?;
        let KernelTable { names, networks, .. } = &current.source;
        (Arc::ptr_eq(names, table) && view.networks.iter().all(|vni| networks.contains(vni))).then_some(current)
    }

    pub(super) fn prepare(&self, networks: BTreeSet<Vni>) {
        self.networks
            .send_if_modified(|old| std::mem::replace(old, networks) != *old);
    }

    /// Follows the table until its sender is dropped. Sleeps while no network is wanted.
    pub(super) async fn run(self: Arc<Self>, mut table: watch::Receiver<Arc<NameTable>>) {
        let (mut networks, mut is_wanted) = (self.networks.subscribe(), false);
        // `prepare` may have run before this task.
        networks.mark_changed();
        loop {
            let changed = tokio::select! {
                changed = networks.changed() => changed,
                changed = table.changed(), if is_wanted => changed,
            };
            let networks = networks.borrow_and_update().clone();
            is_wanted = !networks.is_empty();
            let names = match is_wanted {
                true => table.borrow_and_update().clone(),
                false => Arc::default(),
            };
            let this = self.clone();
            let follow = move || {
                this.follow(KernelTable {
                    names,
                    networks,
                    services_only: false,
                })
            };
            if changed.is_err() || super::blocking(follow).await.is_none() {
                return;
            }
        }
    }

    fn follow(&self, wanted: KernelTable) {
        let Ok(changes) = self.current.read().map(|old| wanted.changes_since(&old.source)) else {
            return;
        };
        if let Ok(mut current) = self.current.write() {
            current.names.apply(&changes);
            current.source = wanted;
        }
    }
}
