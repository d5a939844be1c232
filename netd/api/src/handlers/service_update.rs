//! Changes of a service's specification: `POST /v1/services/NAME/update` and `PATCH /v1/services/NAME`.

use std::{
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    time::Duration,
};

use axum::{
    extract::{Path, State},
    http::HeaderMap,
};
use cluster::state::Command;
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{ChangeAnswer, Replace},
    intent::Service,
};
use netd_leader::{
    task_check::{self, CheckQuery},
    volumes::{find_new_volumes, stay_all},
};
use netd_lifecycle::ClusterMember;
use netd_manager::{Changed, Condition};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::{sync::Mutex, time::timeout};

use super::services::unknown;
use crate::{
    ApiState,
    compat::older_client,
    forward::change::commit,
    http::{
        answer::{Answer, Fail, segment},
        body::{Body, BodyWithJson, decode},
        parameters::Query,
    },
    pipeline::condition::IfMatch,
};

/// Most tries of a patch that other changes overtake. A request has 256 command ids.
const TRIES: usize = 64;
/// Longest wait for the earlier patches of a service. Afterwards a patch competes with them.
const TURN: Duration = Duration::from_secs(5);

/// Queues patches by a hash of the service's name. Otherwise n concurrent ones would write n² / 2 commands.
static TURNS: [Mutex<()>; 256] = [const { Mutex::const_new(()) }; 256];

/// A JSON merge patch (RFC 7396) of a `ServiceSpec`. Objects merge and arrays are replaced. Null removes a key or
/// restores a default.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ServicePatch(Map<String, Value>);

pub(crate) async fn patch(
    State(d): State<ApiState>,
    path: Path<String>,
    IfMatch(condition): IfMatch,
    Query(query): Query<CheckQuery>,
    Body(ServicePatch(patch)): Body<ServicePatch>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let patch = Value::Object(patch);
    let queue = BuildHasherDefault::<DefaultHasher>::default().hash_one(name.as_str()) as u8;
    let _turn = timeout(TURN, TURNS[usize::from(queue)].lock()).await;
    let mut tries = if matches!(condition, Condition::Tags(_)) {
        1
    } else {
        TRIES
    };
    loop {
        let prepare = async {
            let had = newest(&c, &name, 0).await?;
            let mut spec = shown(&had.spec);
            merge(&mut spec, &patch);
            command(&d, &name, &had, decode(spec.to_string().as_bytes())?, query).await
        };
        match commit(&c, &condition, prepare).await {
            Err(Fail(e)) if e.reason == "changed" && tries > 1 => tries -= 1,
            result => return Ok(answer(&name, &result?)),
        }
    }
}

pub(crate) async fn replace(
    State(d): State<ApiState>,
    path: Path<String>,
    IfMatch(condition): IfMatch,
    Query(query): Query<CheckQuery>,
    headers: HeaderMap,
    BodyWithJson(req, json): BodyWithJson<Replace>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let name: Name = segment(path)?;
    let c = d.cluster()?;
    let prepare = async {
        let had = newest(&c, &name, req.seen).await?;
        if had.changed != req.seen {
            return Err(Fail(
                cluster::state::changed_meanwhile(&name, had.changed, req.seen).into(),
            ));
        }
        let mut spec = if req.whole {
            req.spec
        } else {
            complete(&name, &had.spec, json["spec"].clone())?
        };
        if let Some(release) = older_client::release(&headers) {
            let mut sent = json!(spec);
            older_client::keep_unseen::<ServiceSpec>(release, &shown(&had.spec), &mut sent);
            spec = decode(sent.to_string().as_bytes())?;
            if query.is_of_older_deployment(release) {
                older_client::keep_data(&name, &had.spec, &mut spec)?;
            }
        }
        command(&d, &name, &had, spec, query).await
    };
    Ok(answer(&name, &commit(&c, &condition, prepare).await?))
}

fn answer(name: &Name, changed: &Changed) -> Answer<ChangeAnswer> {
    Answer(ChangeAnswer {
        revision: changed.revision,
        message: format!("service {name} is changed"),
    })
}

/// The service in the log. If it is missing or older than `seen`, first confirms that no successor knows better.
pub(crate) async fn newest(c: &ClusterMember, name: &Name, seen: u64) -> Result<Service, Fail> {
    let m = c.manager()?;
    let read = || m.store.intent().borrow().services.get(name).cloned();
    if let Some(service) = read().filter(|service| service.changed >= seen) {
        return Ok(service);
    }
    m.settle().await.map_err(ApiError::from)?;
    read().ok_or_else(|| unknown(c, name))
}

async fn command(
    d: &ApiState,
    name: &Name,
    had: &Service,
    mut spec: ServiceSpec,
    query: CheckQuery,
) -> Result<Command, Fail> {
    let c = &d.cluster()?;
    stay_all::complete_policy(&mut spec, Some(&had.spec));
    policy::admission::admit(&c.intent(), name, &mut spec)?;
    crate::handlers::https::admit(&*c.manager()?, name, &mut spec).await?;
    task_check::before_update(c, name, &mut spec, &had.spec, query).await?;
    spec.fields.behaviour = cluster::behaviour::to_store(&spec, Some(&had.spec), model::format::of(&c.intent()));
    spec.mark(&had.spec, had.changed);
    c.manager()?.new_ports_free(name, &spec, &had.spec).await?;
    stay_all::prepare_service(d, name, had, &spec).await?;
    find_new_volumes(d, name, &spec, Some(&had.spec)).await?;
    Ok(Command::ReplaceService {
        name: name.clone(),
        spec,
        seen: had.changed,
    })
}

/// A specification as clients read it.
fn shown(spec: &ServiceSpec) -> Value {
    let mut spec = spec.clone();
    spec.unmark();
    json!(spec)
}

/// RFC 7396, section 2.
fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        return target.clone_from(patch);
    };
    let mut fields = match target.take() {
        Value::Object(fields) => fields,
        _ => Map::new(),
    };
    for (key, value) in patch {
        match value {
            Value::Null => drop(fields.remove(key)),
            value => merge(fields.entry(key).or_insert(Value::Null), value),
        }
    }
    *target = Value::Object(fields);
}

/// Adds the fields of `had` that a client of release 0.1 cannot know. Refuses to reset others by omission.
fn complete(name: &Name, had: &ServiceSpec, mut given: Value) -> Result<ServiceSpec, Fail> {
    let (had, mut defaults) = (shown(had), json!(ServiceSpec::default()));
    defaults["networks"] = json!(["default"]);
    // Release 0.1 writes three of its fields only if they are set, so it resets them by omission.
    let partial = Replace::FIRST_FIELDS
        .iter()
        .any(|key| defaults.get(key).is_some() && given.get(key).is_none());
    let mut lost = Vec::new();
    for (key, value) in had.as_object().into_iter().flatten() {
        if given.get(key).is_some() || *value == defaults[key] {
            continue;
        }
        if !Replace::FIRST_FIELDS.contains(&key.as_str()) {
            merge(&mut given, &json!({ key: value }));
        } else if partial {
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
        assert_eq!(complete(&name, &had, json!(plain)).unwrap(), plain);
        let refusal = complete(&name, &had, json!({ "replicas": 2 })).unwrap_err().0;
        assert!(refusal.message.ends_with("lose its allow_from"), "{refusal}");
    }
}
