//! Refuses writes that the leader is too old to understand, before they are forwarded to it.
//!
//! During an upgrade, the leader may still run the previous release. It would call a newer route or field
//! unknown, and the user would not learn that the upgrade must be finished first.

use cluster::upgrade;
use model::{
    ApiError, Intent, Name, Release, ServiceSpec,
    fields::FieldSet,
    format::{self, CURRENT},
    https,
};
use netd_gossip::facts::node_row;
use netd_lifecycle::ClusterMember;
use serde_json::Value;

use crate::http::repeatable::Repeatable;

const SETTINGS_OF_0_5: [&str; 8] = [
    "nat64",
    "trusted-proxies",
    "site-update-order",
    "acme-dns-provider",
    "acme-dns-secret",
    "acme-dns-image",
    "acme-dns-resolvers",
    "acme-eab-secret",
];
const SETTINGS_OF_0_6: [&str; 3] = ["protection", "https-access-log", "acme-dns-wait"];

/// Fails if `req` uses a feature that the leader's release lacks.
pub(crate) fn check(member: &ClusterMember, req: &Repeatable) -> Result<(), ApiError> {
    let intent = member.intent();
    if req.method.is_safe() || format::of(&intent) >= CURRENT {
        return Ok(());
    }

    let facts = member.facts();
    let leader = member
        .leader()
        .filter(|leader| *leader != member.me)
        .and_then(|leader| node_row(&facts, leader));
    let Some(leader) = leader else {
        return Ok(());
    };
    let leader_release = Release::read(&leader.version);
    if leader_release >= Some(CURRENT) {
        return Ok(());
    }

    // That leader can end a hold, by finishing its own upgrade.
    if req.path == "/v1/cluster/upgrade" && !format::is_held(&intent) {
        upgrade::refuse_obstacles(upgrade::view(&intent, &facts, member.me).waits_for)?;
    }
    if req.path == "/v1/cluster/update"
        && let Some(key) = find_setting(&req.body, &SETTINGS_OF_0_6)
    {
        format::require(&intent, Release(0, 6), &format!("the setting {key}"))?;
    }
    // Only leaders before 0.5 need this check. A later one knows these features, and judges them better itself: for
    // example, it accepts a newer field that has its default value.
    if leader_release < Some(Release(0, 5)) {
        check_features_up_to_0_5(&intent, req)?;
    }
    Ok(())
}

/// Fails if `req` uses a feature of release 0.4 or 0.5 that the cluster's format lacks.
fn check_features_up_to_0_5(intent: &Intent, req: &Repeatable) -> Result<(), ApiError> {
    if uses_policy(req) {
        format::require(intent, policy::modes::RELEASE, "policy")?;
    }
    if req.path == "/v1/cluster/update"
        && let Some(key) = find_setting(&req.body, &SETTINGS_OF_0_5)
    {
        format::require(intent, Release(0, 5), &format!("the setting {key}"))?;
    }
    if req.path == "/v1/cluster/update" && sets_stay_all(&req.body) {
        format::require(intent, model::task_data::RELEASE, "the policy stay-all")?;
    }
    if req.path.starts_with("/v1/addresses/")
        && serde_json::from_slice::<Value>(&req.body).is_ok_and(|body| body.get("moved_by").is_some())
    {
        cluster::floating::moved::check_release(intent)?;
    }
    if let Some(rest) = req.path.strip_prefix("/v1/services/") {
        let body: Value = serde_json::from_slice(&req.body).unwrap_or_default();
        let spec = body.get("spec").unwrap_or(&body);
        for (key, _) in spec.as_object().into_iter().flatten() {
            if let Some(since) = ServiceSpec::since(key) {
                format::require(intent, since, &format!("the field {key}"))?;
            }
        }
        if let Some(Ok(name)) = rest.split(['/', '?']).next().map(str::parse)
            && let Ok(spec) = serde_json::from_value(spec.clone())
        {
            super::gateway_mark::check(intent, &name, &spec)?;
            super::egress_label::check(intent, &name, &spec)?;
            if has_new_route_labels(intent, &name, &spec) {
                format::require(intent, Release(0, 5), "a path or option in the labels of HTTPS")?;
            }
        }
    }
    Ok(())
}

/// Returns whether `spec` has labels for a route that release 0.4 cannot store.
fn has_new_route_labels(intent: &Intent, name: &Name, spec: &ServiceSpec) -> bool {
    let stored = intent.services.get(name);
    if stored.is_some_and(|stored| https::has_dormant_labels(spec, &stored.spec)) {
        return false;
    }
    let routes = https::routes_from_labels(spec).unwrap_or_default();
    routes
        .iter()
        .any(|(key, route)| !key.path.is_empty() || route.to_plain().is_none())
}

fn uses_policy(req: &Repeatable) -> bool {
    let network_action = req
        .path
        .strip_prefix("/v1/networks/")
        .and_then(|rest| rest.split('/').nth(1));
    req.path == "/v1/policy/rules" || network_action == Some("policy") || has_policy_label(req)
}

/// Returns one of `keys` that the body sets.
fn find_setting(body: &[u8], keys: &[&'static str]) -> Option<&'static str> {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    keys.iter().copied().find(|key| body["set"].get(key).is_some())
}

/// Returns whether the body sets `volumes=stay-all`, which release 0.4 would call invalid.
fn sets_stay_all(body: &[u8]) -> bool {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    body["set"]["volumes"]
        .as_str()
        .is_some_and(|value| value.trim().eq_ignore_ascii_case("stay-all"))
}

/// Returns whether the body has a label of network policy, which release 0.3 would store but not enforce.
fn has_policy_label(req: &Repeatable) -> bool {
    use policy::labels::{FROM, IN, OUT, TO};
    let body: Value = serde_json::from_slice(&req.body).unwrap_or_default();
    let spec = body.get("spec").unwrap_or(&body);
    [IN, OUT, FROM, TO]
        .iter()
        .any(|key| spec["labels"][key].is_string() || spec["run"]["container_labels"][key].is_string())
}
