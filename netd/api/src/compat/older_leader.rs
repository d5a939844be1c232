//! The refusals that a leader of the previous release cannot give.

use cluster::{upgrade, view::node_row};
use model::{
    ApiError, Release,
    fields::{FieldSet, ServiceFields},
    format::{self, CURRENT},
};
use netd_lifecycle::ClusterMember;
use serde_json::Value;

use crate::http::repeatable::Repeatable;

/// An older leader would call a newer route or field unknown, and the user would not learn what to do.
pub(crate) fn check(c: &ClusterMember, req: &Repeatable) -> Result<(), ApiError> {
    let intent = c.intent();
    if req.method.is_safe() || format::of(&intent) >= CURRENT {
        return Ok(());
    }
    let facts = c.facts();
    let leader = c
        .leader()
        .filter(|leader| *leader != c.me)
        .and_then(|leader| node_row(&facts, leader));
    if leader.is_none_or(|row| Release::read(&row.version) >= Some(CURRENT)) {
        return Ok(());
    }
    if req.path == "/v1/cluster/upgrade" {
        upgrade::refuse_obstacles(upgrade::view(&intent, &facts, c.me).waits_for)?;
    }
    if req.path == "/v1/policy/rules"
        || (req.path.starts_with("/v1/networks/") && req.path.split('/').nth(4) == Some("policy"))
        || has_policy_label(req)
    {
        upgrade::require(&intent, policy::modes::RELEASE, "policy")?;
    }
    if req.path == "/v1/cluster/update" && sets_stay_all(&req.body) {
        upgrade::require(&intent, model::task_data::RELEASE, "the policy stay-all")?;
    }
    if req.path.starts_with("/v1/services/") {
        let body: Value = serde_json::from_slice(&req.body).unwrap_or_default();
        let spec = body.get("spec").unwrap_or(&body);
        for (key, _) in spec.as_object().into_iter().flatten() {
            if let Some(since) = ServiceFields::since(key) {
                upgrade::require(&intent, since, &format!("the field {key}"))?;
            }
        }
    }
    Ok(())
}

/// Release 0.4 would call the value invalid.
fn sets_stay_all(body: &[u8]) -> bool {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    body["set"]["volumes"]
        .as_str()
        .is_some_and(|value| value.trim().eq_ignore_ascii_case("stay-all"))
}

/// Release 0.3 would store it, and enforce nothing.
fn has_policy_label(req: &Repeatable) -> bool {
    use policy::labels::{FROM, IN, OUT, TO};
    let body: Value = serde_json::from_slice(&req.body).unwrap_or_default();
    let spec = body.get("spec").unwrap_or(&body);
    [IN, OUT, FROM, TO]
        .iter()
        .any(|key| spec["labels"][key].is_string() || spec["run"]["container_labels"][key].is_string())
}
