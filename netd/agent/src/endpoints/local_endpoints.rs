//! Shares the table of endpoints between the agent's tasks, and notifies them of its changes.
//!
//! An *endpoint* connects a network namespace to one network. A task on several networks has one *primary*
//! endpoint, by which clients refer to it, and *secondary* ones.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
};

use model::{ApiError, Code, EndpointId, Vni};
use netd_support::sync::watch;
use netd_util::IgnorePoison;

use super::{Endpoint, Endpoints};

type RequestLocks = BTreeMap<Vni, Arc<tokio::sync::Mutex<()>>>;

/// The endpoint table, with the locks that coordinate changes to it.
///
/// Lock order: [`Self::lock_address_requests`], [`Self::lock_attach`], then [`Self::table`].
pub(crate) struct LocalEndpoints {
    attach_lock: tokio::sync::Mutex<()>,
    request_locks: Mutex<RequestLocks>,
    /// Shared with the reconciler.
    table: Arc<Mutex<Endpoints>>,
    version: watch::Sender<u64>,
}

impl LocalEndpoints {
    pub(crate) fn new(table: Arc<Mutex<Endpoints>>) -> Self {
        LocalEndpoints {
            attach_lock: tokio::sync::Mutex::new(()),
            request_locks: Mutex::default(),
            table,
            version: watch::Sender::new(0),
        }
    }

    /// Serialises attach, detach and all else that allocates or frees addresses.
    pub(crate) async fn lock_attach(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.attach_lock.lock().await
    }

    /// Serialises the requests for addresses of a network, since one new block serves many endpoints.
    pub(crate) async fn lock_address_requests(&self, vni: Vni) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = self.active_request_locks().entry(vni).or_default().clone();
        lock.lock_owned().await
    }

    /// Whether a request for addresses is under way on any network.
    pub(crate) fn is_requesting_addresses(&self) -> bool {
        !self.active_request_locks().is_empty()
    }

    /// The locks that somebody holds or waits for.
    fn active_request_locks(&self) -> MutexGuard<'_, RequestLocks> {
        let mut locks = self.request_locks.lock().ignore_poison();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        locks
    }

    /// Locks the table. Never hold the guard across an await.
    pub(crate) fn table(&self) -> MutexGuard<'_, Endpoints> {
        // A panic under the lock would leave the table consistent.
        self.table.lock().ignore_poison()
    }

    pub(crate) fn notify_changed(&self) {
        self.version.send_modify(|version| *version += 1);
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Looks an endpoint up. Refuses a secondary endpoint.
    pub(crate) fn find_primary(&self, id: &EndpointId) -> Result<Option<Endpoint>, ApiError> {
        let found = self.table().get(id).cloned();
        match found.as_ref().and_then(|endpoint| endpoint.primary.as_ref()) {
            Some(primary) => Err(ApiError::new(
                Code::Conflict,
                format!("endpoint {id} belongs to {primary}: the two are one task on several networks"),
                format!("netctl endpoint rm {primary}"),
            )
            .because("secondary")
            .about("endpoint", primary)),
            None => Ok(found),
        }
    }

    /// Like [`Self::find_primary`], for an endpoint that must exist.
    pub(crate) fn require_primary(&self, id: &EndpointId) -> Result<Endpoint, ApiError> {
        self.find_primary(id)?.ok_or_else(|| not_found(id))
    }
}

pub(crate) fn not_found(id: &EndpointId) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("no endpoint {id} on this node"),
        "netctl endpoint ls",
    )
    .about("endpoint", id)
}
