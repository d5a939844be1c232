//! Changes of a service's specification: `POST /v1/services/NAME/update` and `PATCH /v1/services/NAME`.
//!
//! Both build a complete new specification, and propose it on condition that the service has not changed
//! meanwhile.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use axum::extract::{Path, State};
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{Replace, ServiceAnswer},
    intent::Service,
};
use netd_leader::{admission::writes::ServiceChange, task_check::CheckQuery};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::{sync::Mutex, time::timeout};

use super::{
    named_orders,
    service_json::to_client_json,
    services::{finish_change, unknown_service},
};
use crate::{
    ApiState,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::{Body, BodyWithJson, decode},
        parameters::Query,
    },
    pipeline::condition::IfMatch,
};

/// Most tries of a patch that other changes overtake. A request has 256 command ids.
const MAX_TRIES: usize = 64;
/// Longest wait for the earlier patches of a service. Afterwards a patch competes with them.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Queues patches by a hash of the service's name. Otherwise n concurrent ones would write n² / 2 commands.
static PATCH_QUEUES: [Mutex<()>; 256] = [const { Mutex::const_new(()) }; 256];

fn patch_queue(service: &Name) -> &'static Mutex<()> {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(service.as_str());
    &PATCH_QUEUES[hash as usize % PATCH_QUEUES.len()]
}

/// A JSON merge patch (RFC 7396) of a `ServiceSpec`. Objects merge and arrays are replaced. Null removes a key or
/// restores a default.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ServicePatch(Map<String, Value>);

/// Applies a merge patch. If another change overtakes it, it is applied again, unless the client has sent an
/// ETag. With `create`, the patch of a missing service applies to the defaults.
pub(crate) async fn patch(
    State(daemon): State<ApiState>,
    path: Path<String>,
    IfMatch(condition): IfMatch,
    Query(query): Query<CheckQuery>,
    Body(ServicePatch(patch)): Body<ServicePatch>,
) -> Result<Answer<ServiceAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let patch = Value::Object(patch);

    // The queue only saves retries. Going on without the lock is safe, since the log refuses an overtaken patch.
    let _guard = timeout(QUEUE_TIMEOUT, patch_queue(&name).lock()).await;

    let may_create = query.create == Some(true) && condition == Condition::None;
    let mut tries_left = if matches!(condition, Condition::Tags(_)) {
        1
    } else {
        MAX_TRIES
    };
    loop {
        let mut change = ServiceChange::new(&daemon, &name)?;
        let prepare = async {
            let stored = match read_service(&member, &name).await {
                Err(Fail(e)) if may_create && e.code == Code::NotFound => None,
                stored => Some(stored?),
            };
            let mut spec = stored.as_ref().map_or(json!({}), |stored| to_client_json(&stored.spec));
            merge_patch(&mut spec, &patch);
            let mut spec = decode(spec.to_string().as_bytes())?;
            named_orders::record(&patch, &mut spec);
            Ok(match stored {
                Some(stored) => change.replace(spec, &stored, query).await?,
                None => change.create(spec, None, query).await?,
            })
        };
        let result = commit(&member, &condition, prepare).await;
        match finish_change(change, result).await {
            Err(Fail(e)) if ["changed", "exists"].contains(&e.reason.as_str()) && tries_left > 1 => tries_left -= 1,
            result => return Ok(describe_outcome(&name, result?)),
        }
    }
}

/// Replaces the specification, provided that the service is still at the revision that the client has `seen`.
pub(crate) async fn replace(
    State(daemon): State<ApiState>,
    path: Path<String>,
    IfMatch(condition): IfMatch,
    Query(query): Query<CheckQuery>,
    BodyWithJson(req, json): BodyWithJson<Replace>,
) -> Result<Answer<ServiceAnswer>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let mut change = ServiceChange::new(&daemon, &name)?;
    let prepare = async {
        let stored = read_service_at_least(&member, &name, req.seen).await?;
        if stored.changed != req.seen {
            return Err(Fail(
                cluster::state::changed_meanwhile(&name, stored.changed, req.seen).into(),
            ));
        }

        let mut spec = if req.whole {
            req.spec
        } else {
            complete_spec(&name, &stored.spec, json["spec"].clone())?
        };

        named_orders::record(&json["spec"], &mut spec);
        Ok(change.replace(spec, &stored, query).await?)
    };
    let result = commit(&member, &condition, prepare).await;
    Ok(describe_outcome(&name, finish_change(change, result).await?))
}

fn describe_outcome(name: &Name, (changed, warnings): (Changed, Vec<String>)) -> Answer<ServiceAnswer> {
    Answer(ServiceAnswer {
        revision: changed.revision,
        message: format!("service {name} is changed"),
        warnings,
    })
}

/// Reads a service from this manager's log, at whichever revision it has there.
pub(crate) async fn read_service(member: &ClusterMember, name: &Name) -> Result<Service, Fail> {
    read_service_at_least(member, name, 0).await
}

/// Reads a service that a client has read before from this manager's log.
///
/// If it is missing or older than the revision `seen`, this leader may be outdated, so it catches up and reads
/// again.
async fn read_service_at_least(member: &ClusterMember, name: &Name, seen: u64) -> Result<Service, Fail> {
    let manager = member.manager()?;
    let read = || manager.store.intent().borrow().services.get(name).cloned();
    if let Some(service) = read().filter(|service| service.changed >= seen) {
        return Ok(service);
    }

    manager.settle().await.map_err(ApiError::from)?;
    read().ok_or_else(|| unknown_service(member, name))
}

/// Applies a JSON merge patch, as in RFC 7396, section 2.
fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        return target.clone_from(patch);
    };
    let mut fields = match target.take() {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };

    for (key, value) in patch {
        match value {
            Value::Null => {
                fields.remove(key);
            }
            value => merge_patch(fields.entry(key).or_insert(Value::Null), value),
        }
    }
    *target = Value::Object(fields);
}

/// Completes a specification that its client has not declared as `whole`.
///
/// An omitted field keeps its `stored` value, unless it is one of [`Replace::FIRST_FIELDS`].
/// Fails if `given` is only a fragment, and would reset one of the first fields by omission.
fn complete_spec(name: &Name, stored: &ServiceSpec, mut given: Value) -> Result<ServiceSpec, Fail> {
    let stored = to_client_json(stored);
    let mut defaults = json!(ServiceSpec::default());
    defaults["networks"] = json!(["default"]);

    // A serialised specification has all fields of `defaults`, so a body without one of them is a fragment. It
    // has three more fields only if they are set, so their omission alone is a deliberate reset.
    let is_partial = Replace::FIRST_FIELDS
        .iter()
        .any(|key| defaults.get(key).is_some() && given.get(key).is_none());

    let mut lost = Vec::new();
    for (key, value) in stored.as_object().into_iter().flatten() {
        if given.get(key).is_some() || *value == defaults[key] {
            continue;
        }
        if !Replace::FIRST_FIELDS.contains(&key.as_str()) {
            merge_patch(&mut given, &json!({ key: value }));
        } else if is_partial {
            lost.push(key.as_str());
        }
    }
    if lost.is_empty() {
        return decode(given.to_string().as_bytes());
    }

    let error = ApiError::new(
        Code::Invalid,
        format!(
            "the specification is not whole: {name} would lose its {}",
            lost.join(", ")
        ),
        format!("use PATCH /v1/services/{name} to keep these fields, or add \"whole\":true to reset them"),
    );
    Err(Fail(error.because("incomplete").about("service", name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_specification_resets_allow_from_by_omission() {
        let (name, plain) = ("web".parse().unwrap(), ServiceSpec::default());
        let had = decode(br#"{"networks":["default"],"allow_from":["192.0.2.0/24"]}"#).unwrap();
        assert_eq!(complete_spec(&name, &had, json!(plain)).unwrap(), plain);
        let refusal = complete_spec(&name, &had, json!({ "replicas": 2 })).unwrap_err().0;
        assert!(refusal.message.ends_with("lose its allow_from"), "{refusal}");
    }
}
