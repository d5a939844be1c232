//! Stores the records of [`netd_guards::released`] among the managers' secrets, since no other node needs them.

use std::collections::BTreeMap;

use cluster::state::{Command, Secret};
use model::{ApiError, Intent, Name, ServiceSpec};
use netd_guards::released::{self, DeployRequest, ReleaseRecord};
use netd_leader::task_check::CheckQuery;
use netd_manager::Manager;
use netd_util::clock::unix_secs;

/// The start of each record's key. The name and the revision of its service follow.
const KEY_PREFIX: &str = "released-guards.";

/// Reads all records by their keys. One that no longer counts is `None`.
fn read_records(manager: &Manager, intent: &Intent) -> BTreeMap<String, Option<ReleaseRecord>> {
    let stored = manager.store.with(|state| {
        let records = state.secrets().iter().filter(|(key, _)| key.starts_with(KEY_PREFIX));
        Vec::from_iter(records.map(|(key, json)| (key.clone(), json.clone())))
    });

    let mut records = BTreeMap::new();
    for (key, Secret(json)) in stored {
        let record = serde_json::from_slice::<ReleaseRecord>(&json).ok();
        records.insert(key, record.filter(|record| record.is_valid(intent, unix_secs())));
    }
    records
}

/// Records the guards that the service `name` releases if it gets the specification `next`, or is removed for `None`.
/// Outdated records are deleted on that occasion.
pub(super) async fn record(manager: &Manager, name: &Name, next: Option<&ServiceSpec>) -> Result<(), ApiError> {
    let intent = manager.store.intent().borrow().clone();
    let Some(service) = intent.services.get(name) else {
        return Ok(());
    };

    let mut secrets = BTreeMap::new();
    for (key, record) in read_records(manager, &intent) {
        if record.is_none_or(|record| next.is_none() && record.is_superseded_by(name, &service.spec)) {
            secrets.insert(key, None);
        }
    }
    if let Some(record) = ReleaseRecord::for_change(&intent, name, next, unix_secs()) {
        let json = serde_json::to_vec(&record).map_err(|e| ApiError::internal("recording released guards", e))?;
        secrets.insert(format!("{KEY_PREFIX}{name}.{}", service.changed), Some(Secret(json)));
    }

    if !secrets.is_empty() {
        manager
            .propose_here(rand::random(), Command::SetSecrets(secrets))
            .await?;
    }
    Ok(())
}

/// Applies the records to a service that a deployment stores. Returns a warning if it inherits a guard.
pub(super) fn protect_successor(
    manager: &Manager,
    name: &Name,
    spec: &mut ServiceSpec,
    query: CheckQuery,
) -> Result<Option<String>, ApiError> {
    let intent = manager.store.intent().borrow().clone();
    let records = read_records(manager, &intent).into_values().flatten().collect();
    let request = DeployRequest {
        now: unix_secs(),
        omits_addresses: query.omits_addresses(),
    };
    released::protect_successor(&intent, records, name, spec, request)
}
