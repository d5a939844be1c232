//! Describes a deployment by comparing the states before and after it.

mod data;

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name,
    api::{RoutePreview, ServicePreview, StackPreview},
    https::{
        RouteKey,
        moves::{Claim, ranked_claims},
        routes_of,
    },
};
use netd_deployments::{differs, guards::effects};

use self::data::describe_data;

/// The leader's warnings for each stored service.
pub(super) type Warnings = BTreeMap<Name, Vec<String>>;

/// Builds the answer to a preview. `warnings` has an entry for each service that the deployment stores.
pub(super) fn describe(before: &Intent, after: &Intent, warnings: Warnings) -> StackPreview {
    let mut changed = BTreeSet::new();
    for (name, old, new) in before.services.diff(&after.services) {
        if old.zip(new).is_none_or(|(old, new)| differs(&old.spec, &new.spec)) {
            changed.insert(name);
        }
    }

    // A new mode of a network's policy changes the guards of services that stay as they are.
    let mut guarded = changed.clone();
    guarded.extend(
        warnings
            .keys()
            .filter(|name| effects::has_other_guards(before, after, name)),
    );
    let guards = effects::list(before, after, &guarded);

    let mut services = BTreeMap::new();
    for (name, warnings) in warnings {
        let service = describe_service(after, &name, warnings);
        services.insert(name, service);
    }
    StackPreview {
        services,
        routes: describe_routes(before, after, &changed),
        guards,
        data: describe_data(before, after, &changed),
    }
}

fn describe_service(after: &Intent, name: &Name, warnings: Vec<String>) -> ServicePreview {
    ServicePreview {
        tasks: count_tasks_by_host(after, name),
        problem: after.services.get(name).and_then(|service| service.problem.clone()),
        warnings,
    }
}

fn count_tasks_by_host(intent: &Intent, name: &Name) -> BTreeMap<String, u32> {
    let mut tasks = BTreeMap::new();
    for (node, slots) in intent.placements.get(name).into_iter().flatten() {
        if let Some(node) = intent.nodes.get(node).filter(|_| !slots.is_empty()) {
            *tasks.entry(node.hostname.clone()).or_default() += slots.len();
        }
    }
    tasks
}

fn describe_routes(before: &Intent, after: &Intent, changed: &BTreeSet<&Name>) -> Vec<RoutePreview> {
    let mut keys = BTreeSet::new();
    for intent in [before, after] {
        let services = changed.iter().filter_map(|name| intent.services.get(*name));
        keys.extend(services.flat_map(|service| routes_of(&service.spec).into_keys()));
    }

    let claims_before = ranked_claims(before);
    let claims_after = ranked_claims(after);
    let routes = keys.into_iter().map(|key| RoutePreview {
        before: serving(&claims_before, &key),
        after: serving(&claims_after, &key),
        route: key.to_string(),
    });
    routes.collect()
}

/// Returns the service that serves the route `key`, which is the first of the ranked `claims` to it.
fn serving(claims: &[Claim<'_>], key: &RouteKey) -> Option<Name> {
    let claim = claims.iter().find(|claim| claim.key == *key)?;
    Some(claim.service.clone())
}
