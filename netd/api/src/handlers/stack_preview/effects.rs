//! Describes a deployment by comparing the states before and after it.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes;
use model::{
    Intent, Name,
    api::{DataPreview, RecordedCopy, RoutePreview, ServicePreview, StackPreview},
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
use netd_guards::effects;

use super::dry_run::Warnings;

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

    let mut copies_by_source = BTreeMap::<String, Vec<RecordedCopy>>::new();
    for copy in [volumes::recorded_copies(before), volumes::recorded_binds(before)].concat() {
        if copy.state == CopyState::Current {
            copies_by_source.entry(copy.name.clone()).or_default().push(copy);
        }
    }

    let mut previews = Vec::new();
    for (source, data) in sources {
        let copies = copies_by_source.remove(&source).unwrap_or_default();
        previews.push(DataPreview {
            hosts: copies.iter().map(|copy| copy.hostname.clone()).collect(),
            left_on: find_hosts_left(after, &data.after, &copies),
            source,
            ..data
        });
    }
    previews
}

/// Returns the hosts of those `copies` of a volume or bind that the tasks of its future `writers` move away from.
fn find_hosts_left(after: &Intent, writers: &BTreeSet<Name>, copies: &[RecordedCopy]) -> BTreeSet<String> {
    let task_hosts = BTreeSet::from_iter(
        writers
            .iter()
            .flat_map(|name| count_tasks_by_host(after, name).into_keys()),
    );
    // Tasks without a node may be waiting for their files.
    if task_hosts.is_empty() {
        return BTreeSet::new();
    }

    // A copy that no service uses counts only if the tasks get none at all, as after `stack rm`.
    let finds_a_copy = copies.iter().any(|copy| task_hosts.contains(&copy.hostname));
    let mut left = BTreeSet::new();
    for copy in copies.iter().filter(|copy| !task_hosts.contains(&copy.hostname)) {
        if !copy.services.is_empty() || !finds_a_copy {
            left.insert(copy.hostname.clone());
        }
    }
    left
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
