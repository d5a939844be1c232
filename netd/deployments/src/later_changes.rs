//! Carries the changes that a user has made since a deployment over to the specification that a service returns to.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ServiceSpec, egress,
    https::{self, routes_of},
    spec::PortList,
};

use crate::guards::port_addresses;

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
        allow_from,
        allow_link_local,
        allow_link_local_v6,
        egress,
        gateway,
        policy_in,
        policy_out,
        read_metrics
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
    if current.egress != deployed.egress {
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
