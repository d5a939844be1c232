//! Computes the specification to which one service returns.
//!
//! How the tasks run returns as a whole, since a mixture of two versions has never run. Later changes stay if they
//! concern the service's surroundings: how many tasks it has, where they run, and who may reach them.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, ServiceSpec, egress,
    https::{self, routes_of},
    intent::Rollout,
    spec::{DockerHealth, PortList},
};
use netd_guards::{labels::keep_label_of_allow_list, port_addresses};

use crate::stages;

const VOLUMES_LABEL: &str = "netd.volumes";

/// The beginnings of netd's labels that say who may reach a service, and what it may reach.
const ACCESS_LABELS: [&str; 9] = [
    "netd.allow.",
    "netd.allow-from",
    "netd.allow-link-local",
    "netd.egress",
    "netd.gateway",
    "netd.https",
    "netd.policy.",
    "netd.publish.",
    "netd.read-metrics",
];

/// Whether two specifications differ in more than the bookkeeping of netd and its clients.
///
/// `docker stack deploy` stores each service anew, and both clients restart tasks and run jobs by storing a mark.
pub fn differs(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    without_bookkeeping(first) != without_bookkeeping(second) || DockerHealth::of(first) != DockerHealth::of(second)
}

fn without_bookkeeping(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.unmark();
    spec.annotations.clear();
    // A login may be new at each deployment, and the platforms follow from the image.
    spec.run_mut().registry_secret = None;
    spec.fields.platforms.clear();
    spec
}

/// Returns `before`, with the later changes that a rollback keeps. `intent` has the cluster's present services.
///
/// Applied to its own result, it changes nothing more. So a rollback can be repeated.
pub fn restored_spec(
    intent: &Intent,
    name: &Name,
    before: &ServiceSpec,
    deployed: &ServiceSpec,
    current: &ServiceSpec,
) -> ServiceSpec {
    let before = &stages::completed(before);
    let mut restored = before.clone();
    let mut deployed = deployed.clone();

    // What an interrupted rollback has withheld is no later change. But the annotation may be older than the
    // deployment, if that has only scaled a first stage to 0 for its `pre_start`.
    let is_between_stages = current.annotations.get(stages::ANNOTATION) != deployed.annotations.get(stages::ANNOTATION);
    let second_stage = stages::second_stage(current).filter(|_| is_between_stages);
    let current = second_stage.as_ref().unwrap_or(current);

    let rollout = intent.services.get(name).and_then(|service| service.rollout.as_ref());
    let has_rolled_back =
        rollout.is_some_and(Rollout::is_rollback) && deployed.replaces(before) && !current.replaces(before);
    if has_rolled_back {
        // An automatic rollback closes the ports and routes in which the two versions differ. Nobody has asked for
        // that, so it does not count as a later change.
        let failed = netd_guards::with_service(intent, name, &deployed);
        if let Ok(rollback) = netd_guards::rollback::plan(&failed, name, &deployed, before) {
            deployed = rollback.spec;
        }
    }

    keep_later_changes(&mut restored, &deployed, current);
    keep_label_of_allow_list(&mut restored, current);
    keep_data(&mut restored, current);

    // These say whose files the service has taken over, which a rollback does not undo.
    let is_about_siblings = |key: &str| key.starts_with("netd.stack.");
    restored.annotations.retain(|key, _| !is_about_siblings(key));
    restored.annotations.extend(
        current
            .annotations
            .clone()
            .into_iter()
            .filter(|(key, _)| is_about_siblings(key)),
    );
    restored
}

/// Applies those changes from `deployed` to `current` that concern the service's surroundings.
pub(crate) fn keep_later_changes(restored: &mut ServiceSpec, deployed: &ServiceSpec, current: &ServiceSpec) {
    keep_later_settings(restored, deployed, current);
    keep_later_ports(restored, deployed, current);
    keep_later_routes(restored, deployed, current);

    // A later label also binds the ports that return. The leader would not do that, since the label is not new to it.
    if current.labels.get(port_addresses::LABEL) != deployed.labels.get(port_addresses::LABEL) {
        // The leader has accepted the label, so this cannot fail.
        let _ = port_addresses::apply_changed_label(restored, deployed);
    }
}

fn keep_later_settings(restored: &mut ServiceSpec, deployed: &ServiceSpec, current: &ServiceSpec) {
    macro_rules! keep_if_changed {
        ($($($field:ident).+),+) => {
            $(if current$(.$field)+ != deployed$(.$field)+ {
                restored$(.$field)+.clone_from(&current$(.$field)+);
            })+
        };
    }
    keep_if_changed!(
        mode,
        replicas,
        attachable,
        traffic.allow_from,
        fields.allow_link_local,
        fields.allow_link_local_v6,
        fields.egress,
        fields.gateway,
        fields.policy_in,
        fields.policy_out,
        fields.read_metrics
    );
    keep_later_items(
        &mut restored.placement.constraints,
        &deployed.placement.constraints,
        &current.placement.constraints,
    );

    for key in changed_keys(&deployed.labels, &current.labels) {
        // Rules of policy may select a service by any of the user's own labels.
        let is_of_user = !key.starts_with("netd.") && !key.starts_with("com.docker.");
        if is_of_user || ACCESS_LABELS.iter().any(|prefix| key.starts_with(prefix)) {
            copy_label(restored, current, key);
        }
    }
    if current.fields.egress != deployed.fields.egress {
        // The leader would apply a label that changes, in place of the kept value.
        copy_label(restored, current, egress::LABEL);
    }
}

fn keep_later_ports(restored: &mut ServiceSpec, deployed: &ServiceSpec, current: &ServiceSpec) {
    let mut ports = PortList::of(restored);
    let deployed = PortList::of(deployed);
    let current = PortList::of(current);

    // The user has closed or bound a port that the deployment had changed. Its former number must not open instead.
    let mut closed = deployed
        .places()
        .filter(|place| current.places().all(|other| other != *place));
    if closed.any(|place| ports.places().all(|other| other != place)) {
        current.store(restored);
        return;
    }

    keep_later_items(&mut ports.ports, &deployed.ports, &current.ports);
    keep_later_items(&mut ports.ranges, &deployed.ranges, &current.ranges);
    ports.store(restored);
}

fn keep_later_routes(restored: &mut ServiceSpec, deployed: &ServiceSpec, current_spec: &ServiceSpec) {
    let before = routes_of(restored);
    let deployed = routes_of(deployed);
    let current = routes_of(current_spec);

    for key in changed_keys(&deployed, &current) {
        let Some(mut route) = current.get(key).cloned() else {
            https::remove_route(restored, key);
            continue;
        };
        // The restored tasks listen where they did before.
        if let Some(former) = before
            .get(key)
            .filter(|former| former.port.is_some() && route.port.is_some())
        {
            route.port = former.port;
            route.upstream = former.upstream;
        }
        https::set_route(restored, key, route);
    }

    // The leader takes a route from its label if that changes, and the label may lack a password that netctl has set.
    let has_password = before.values().any(|route| route.password.is_some());
    let may_lose_password = has_password && !https::has_dormant_labels(restored, current_spec);
    if may_lose_password || routes_of(restored) != before {
        https::narrow_labels_to_routes(restored);
    }
}

/// Keeps the service on its data, even if it was the deployment that moved or protected that data.
fn keep_data(restored: &mut ServiceSpec, current: &ServiceSpec) {
    // Without `stay-all`, the unnamed volumes would end with the tasks.
    if current.fields.stay_all && !restored.fields.stay_all {
        restored.fields.stay_all = true;
        restored.fields.volumes = current.fields.volumes;
        copy_label(restored, current, VOLUMES_LABEL);
    }

    keep_home(restored, current);
}

/// netctl binds the services of a Compose project to the node with their data, by a label and a constraint.
fn keep_home(restored: &mut ServiceSpec, current: &ServiceSpec) {
    let Some(former) = restored.labels.get(ServiceSpec::HOME_LABEL) else {
        return;
    };
    let outdated = format!("node.hostname=={former}");
    let mut placement = restored.placement.clone();
    placement
        .constraints
        .retain(|rule| !rule.eq_ignore_ascii_case(&outdated));

    match current.labels.get(ServiceSpec::HOME_LABEL) {
        // The value `any` comes from the file, and names no node.
        Some(home) if home != former && home != "any" => {
            let binding = format!("node.hostname=={home}");
            placement
                .constraints
                .retain(|rule| !rule.eq_ignore_ascii_case(&binding));
            placement.constraints.push(binding);
        }
        // netctl has freed a service without data from a node that could not run it, such as a dead one.
        None if former != "any" && placement == current.placement && restored.run().mounts == current.run().mounts => {}
        _ => return,
    }
    restored.placement = placement;
    copy_label(restored, current, ServiceSpec::HOME_LABEL);
}

/// Applies the additions and removals that lead from `deployed` to `current`.
fn keep_later_items<T: Clone + PartialEq>(restored: &mut Vec<T>, deployed: &[T], current: &[T]) {
    restored.retain(|item| current.contains(item) || !deployed.contains(item));
    for item in current {
        if !deployed.contains(item) && !restored.contains(item) {
            restored.push(item.clone());
        }
    }
}

fn changed_keys<'a, K: Ord, V: PartialEq>(old: &'a BTreeMap<K, V>, new: &'a BTreeMap<K, V>) -> BTreeSet<&'a K> {
    let keys = old.keys().chain(new.keys());
    keys.filter(|key| old.get(*key) != new.get(*key)).collect()
}

pub(crate) fn copy_label(restored: &mut ServiceSpec, current: &ServiceSpec, key: &str) {
    match current.labels.get(key) {
        Some(value) => restored.labels.insert(key.to_owned(), value.clone()),
        None => restored.labels.remove(key),
    };
}
