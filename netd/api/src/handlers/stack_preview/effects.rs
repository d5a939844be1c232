//! Describes a deployment by comparing the states before and after it.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes;
use model::{
    Intent, Name,
    api::{DataPreview, RoutePreview, ServicePreview, StackPreview},
    data_sharing::written_mounts,
    https::{
        RouteKey,
        moves::{Claim, ranked_claims},
        routes_of,
    },
    register::CopyState,
    spec::MountKind,
};
use netd_deployments::differs;

use super::dry_run::Warnings;

/// Builds the answer to a preview. `warnings` has an entry for each service that the deployment stores.
pub(super) fn describe(before: &Intent, after: &Intent, warnings: Warnings) -> StackPreview {
    let mut changed = BTreeSet::new();
    for (name, old, new) in before.services.diff(&after.services) {
        if old.zip(new).is_none_or(|(old, new)| differs(&old.spec, &new.spec)) {
            changed.insert(name);
        }
    }

    let mut services = BTreeMap::new();
    for (name, warnings) in warnings {
        let service = describe_service(after, &name, warnings);
        services.insert(name, service);
    }
    StackPreview {
        services,
        routes: describe_routes(before, after, &changed),
        guards: netd_guards::effects::list(before, after, &changed),
        data: describe_data(before, after, &changed),
    }
}

fn describe_service(after: &Intent, name: &Name, warnings: Vec<String>) -> ServicePreview {
    let mut tasks = BTreeMap::new();
    for (node, slots) in after.placements.get(name).into_iter().flatten() {
        if let Some(node) = after.nodes.get(node).filter(|_| !slots.is_empty()) {
            *tasks.entry(node.hostname.clone()).or_default() += slots.len();
        }
    }
    ServicePreview {
        tasks,
        problem: after.services.get(name).and_then(|service| service.problem.clone()),
        warnings,
    }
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

fn describe_data(before: &Intent, after: &Intent, changed: &BTreeSet<&Name>) -> Vec<DataPreview> {
    let mut sources = BTreeMap::<String, DataPreview>::new();
    for intent in [before, after] {
        for source in changed.iter().flat_map(|name| written_sources(intent, name)) {
            sources.entry(source).or_default();
        }
    }
    if sources.is_empty() {
        return Vec::new();
    }

    // A service that does not change may write there too.
    for name in before.services.keys() {
        for source in written_sources(before, name) {
            if let Some(data) = sources.get_mut(&source) {
                data.before.insert(name.clone());
            }
        }
    }
    for name in after.services.keys() {
        for source in written_sources(after, name) {
            if let Some(data) = sources.get_mut(&source) {
                data.after.insert(name.clone());
            }
        }
    }

    for copy in [volumes::recorded_copies(before), volumes::recorded_binds(before)].concat() {
        if let Some(data) = sources.get_mut(&copy.name).filter(|_| copy.state == CopyState::Current) {
            data.hosts.insert(copy.hostname);
        }
    }

    let previews = sources.into_iter().map(|(source, data)| DataPreview { source, ..data });
    previews.collect()
}

/// Returns the volumes and binds that the service `name` writes to.
///
/// If the register follows the service, they have the names that its slots use, and include unnamed volumes.
fn written_sources(intent: &Intent, name: &Name) -> BTreeSet<String> {
    let Some(spec) = intent.services.get(name).map(|service| &service.spec) else {
        return BTreeSet::new();
    };

    let mut sources = BTreeSet::new();
    let is_tracked = volumes::is_tracked(intent, name, spec) && spec.replicas > 0;
    if is_tracked {
        let mounts = (1..=spec.replicas).flat_map(|slot| volumes::slot_mounts(intent, name, spec, slot));
        sources.extend(mounts.filter(|mount| mount.writes).map(|mount| mount.source));
    }
    for mount in written_mounts(spec.run()) {
        let is_named_by_slots = is_tracked && mount.kind == MountKind::Volume && mount.source.contains("{{");
        if !mount.source.is_empty() && !is_named_by_slots {
            sources.insert(mount.source.clone());
        }
    }
    sources
}
