//! Stores the records of [`netd_guards::released`] among the managers' secrets, since no other node needs them.

use std::collections::BTreeMap;

use cluster::state::{Command, Secret};
use model::{ApiError, Name, ServiceSpec};
use netd_guards::released::{self, DeployRequest, ReleaseRecords};
use netd_leader::task_check::CheckQuery;
use netd_manager::Manager;
use netd_util::clock::unix_secs;

/// The start of each record's key. The name and the revision of its service follow.
const KEY_PREFIX: &str = "released-guards.";

fn read_records(manager: &Manager) -> ReleaseRecords {
    let stored = manager.store.with(|state| {
        let secrets = state.secrets().iter();
        Vec::from_iter(secrets.filter_map(|(key, json)| Some((key.strip_prefix(KEY_PREFIX)?.to_owned(), json.clone()))))
    });

    let mut records = ReleaseRecords::new();
    for (key, Secret(json)) in stored {
        match serde_json::from_slice(&json) {
            Ok(record) => {
                records.insert(key, record);
            }
            // The log has checksums, so a later release has written this record. It stays for a leader of that release.
            Err(e) => tracing::warn!("cannot read the released guards {key}: {e}"),
        }
    }
    records
}

/// Records the guards that the service `name` releases if it gets the specification `next`, or is removed for `None`.
/// Outdated records are deleted on that occasion.
pub(super) async fn record(manager: &Manager, name: &Name, next: Option<&ServiceSpec>) -> Result<(), ApiError> {
    let intent = manager.store.intent().borrow().clone();
    let stored = read_records(manager);
    let mut records = stored.clone();
    released::record_change(&mut records, &intent, name, next, unix_secs());

    let mut secrets = BTreeMap::new();
    for key in stored.keys().filter(|key| !records.contains_key(*key)) {
        secrets.insert(format!("{KEY_PREFIX}{key}"), None);
    }
    for (key, record) in records.iter().filter(|(key, record)| stored.get(*key) != Some(record)) {
        let json = serde_json::to_vec(record).map_err(|e| ApiError::internal("recording released guards", e))?;
        secrets.insert(format!("{KEY_PREFIX}{key}"), Some(Secret(json)));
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
    let records = read_records(manager);
    let request = DeployRequest {
        now: unix_secs(),
        omits_addresses: query.omits_addresses(),
    };
    released::protect_successor(&intent, records, name, spec, request)
}
