//! Stores the records of [`netd_deployments::guards::released`] among the managers' secrets, since no other node needs them.

use std::collections::BTreeMap;

use crate::task_check::CheckQuery;
use cluster::state::{Command, Secret};
use model::{ApiError, Name, ServiceSpec};
use netd_deployments::guards::released::{self, DeployRequest, ReleaseRecords, UnreadableRecord};
use netd_manager::Manager;
use netd_util::clock::unix_secs;

use super::leader_state::LeaderState;

/// The start of each record's key. The name and the revision of its service follow.
const KEY_PREFIX: &str = "released-guards.";

fn read_records(state: LeaderState<'_>) -> (ReleaseRecords, Vec<UnreadableRecord>) {
    state.with(|state| decode_records(state.secrets()))
}

fn decode_records(secrets: &BTreeMap<String, Secret>) -> (ReleaseRecords, Vec<UnreadableRecord>) {
    let stored = secrets
        .range(KEY_PREFIX.to_owned()..)
        .map_while(|(key, json)| Some((key.strip_prefix(KEY_PREFIX)?, json)));

    let mut records = ReleaseRecords::new();
    let mut unreadable = Vec::new();
    for (key, Secret(json)) in stored {
        match serde_json::from_slice(json) {
            Ok(record) => {
                records.insert(key.to_owned(), record);
            }
            // The log has checksums, so a later release has written this record. It stays for a leader of that release.
            Err(error) => unreadable.extend(describe_unreadable(key, json, &error)),
        }
    }
    (records, unreadable)
}

/// Returns `None` if `key` names no service, and so belongs to no record.
fn describe_unreadable(key: &str, json: &[u8], error: &serde_json::Error) -> Option<UnreadableRecord> {
    let (service, _revision) = key.rsplit_once('.')?;
    let fields: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    Some(UnreadableRecord {
        service: service.parse().ok()?,
        released_at: fields["released_at"].as_u64(),
        error: error.to_string(),
    })
}

/// Returns the records, or fails if an unreadable one may have guards for `spec`.
fn read_records_for(state: LeaderState<'_>, name: &Name, spec: &ServiceSpec) -> Result<ReleaseRecords, ApiError> {
    let intent = state.intent();
    let stored = intent.services.get(name).map(|service| &service.spec);
    let (records, unreadable) = read_records(state);
    for record in unreadable {
        record.check(name, spec, stored, unix_secs())?;
    }
    Ok(records)
}

/// Records the guards that the service `name` releases if it gets the specification `next`, or is removed for `None`.
/// Outdated records are deleted on that occasion.
pub(super) async fn record(manager: &Manager, name: &Name, next: Option<&ServiceSpec>) -> Result<(), ApiError> {
    if let Some(command) = plan_record(LeaderState::of_log(manager), name, next)? {
        manager.propose_here(rand::random(), command).await?;
    }
    Ok(())
}

/// Returns the command that [`record`] proposes, or `None` if the records stay as they are.
pub(super) fn plan_record(
    state: LeaderState<'_>,
    name: &Name,
    next: Option<&ServiceSpec>,
) -> Result<Option<Command>, ApiError> {
    let intent = state.intent();
    let (stored, _) = read_records(state);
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

    Ok((!secrets.is_empty()).then_some(Command::SetSecrets(secrets)))
}

/// Applies the records to a service that a deployment stores. Returns a warning if it inherits a guard.
pub(super) fn protect_successor(
    state: LeaderState<'_>,
    name: &Name,
    spec: &mut ServiceSpec,
    query: CheckQuery,
) -> Result<Option<String>, ApiError> {
    let intent = state.intent();
    let records = read_records_for(state, name, spec)?;
    let request = DeployRequest {
        now: unix_secs(),
        omits_addresses: query.omits_addresses(),
    };
    released::protect_successor(&intent, records, name, spec, request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreadable_record_keeps_its_service_and_if_possible_its_age() {
        for (json, released_at) in [("?", None), (r#"{"spec": 1, "released_at": 7}"#, Some(7))] {
            let secrets = [(format!("{KEY_PREFIX}shop_db.42"), Secret(json.into()))].into();
            let (_, unreadable) = decode_records(&secrets);
            assert_eq!(
                (unreadable[0].service.as_str(), unreadable[0].released_at),
                ("shop_db", released_at)
            );
        }
    }
}
