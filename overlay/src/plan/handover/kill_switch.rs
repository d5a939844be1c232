//! Finds the routes of netd that would carry packets past a task's kill switch.
//!
//! A program that closes the way out changes the default route of the table `main`. It does not know of two further
//! kinds: those in the tables of a task on several networks, and the fallback behind a container runtime's route.
//! Likewise, one that changes the route to a subnet does not know of the routes that lead that subnet via the node.

use std::collections::BTreeSet;

use crate::{
    handover::{Handover, ObjectKey},
    names,
    objects::{ForeignRoute, MAIN_TABLE, ObservedNamespace, Route, RouteKey, WantedNamespace},
    on_link,
};

/// A route with a prefix this short stands for the whole outside. VPN clients use 0.0.0.0/1 and 2000::/3.
const MAX_WIDE_PREFIX: u8 = 3;

/// Where the table `main` sends packets for the outside.
#[derive(PartialEq, Eq)]
enum WayOut {
    /// By an interface of netd or of the container runtime.
    Open,
    /// The default route is intact, but narrower routes of the task cover it.
    Covered,
    /// The task has deleted the default route.
    Deleted,
    /// The task's default route leads into a device of its own, or rejects the packets.
    Replaced,
}

/// Returns the wanted routes that must stay out of the namespace for now.
pub(super) fn find_bypasses(
    record: &mut Handover,
    wanted: &WantedNamespace,
    observed: &ObservedNamespace,
) -> BTreeSet<RouteKey> {
    // A runtime that disconnects one of its networks removes the device too. netd's fallback is meant for that case.
    record
        .runtime_defaults
        .retain(|_, link| observed.links.contains_key(link));

    let removed_subnets = record.removed_subnets(wanted).into_iter();
    let mut bypasses = BTreeSet::from_iter(removed_subnets.flat_map(on_link::via_node_keys));
    for (key, route) in &wanted.routes {
        if key.table != MAIN_TABLE || key.to.prefix_len() > 0 {
            continue;
        }
        let way_out = find_way_out(record, key, route, observed);
        if way_out == WayOut::Open {
            continue;
        }

        let in_other_tables = wanted.routes.keys().filter(|other| other.to == key.to && *other != key);
        bypasses.extend(in_other_tables.cloned());
        if route.fallback && way_out != WayOut::Covered {
            bypasses.insert(key.clone());
        }
        // `ip route replace` has missed the fallback because of its metric. It must not return when the tunnel dies.
        if route.fallback && way_out == WayOut::Replaced {
            record.removed.insert(ObjectKey::route(key));
        }
    }
    bypasses
}

/// Judges the family of `key`, which is netd's default route `ours`. Also records a runtime's default route.
fn find_way_out(record: &mut Handover, key: &RouteKey, ours: &Route, observed: &ObservedNamespace) -> WayOut {
    let object = ObjectKey::route(key);
    let is_removed = record.removed.contains(&object);
    let preferred_default = observed
        .foreign_routes
        .iter()
        .filter(|other| other.key == *key && (is_removed || other.metric <= ours.metric(key)))
        .min_by_key(|other| other.metric);

    match preferred_default {
        Some(other) if is_diversion(other, ours, observed) => return WayOut::Replaced,
        Some(ForeignRoute { link: Some(link), .. }) if ours.fallback && *link != ours.link => {
            record.runtime_defaults.insert(object, link.clone());
        }
        None if is_removed || record.runtime_defaults.contains_key(&object) => return WayOut::Deleted,
        _ => {}
    }

    let is_covered = observed.foreign_routes.iter().any(|other| {
        let is_wide = key.to.contains(&other.key.to) && (1..=MAX_WIDE_PREFIX).contains(&other.key.to.prefix_len());
        other.key.table == MAIN_TABLE && is_wide && is_diversion(other, ours, observed)
    });
    if is_covered { WayOut::Covered } else { WayOut::Open }
}

/// Whether a route keeps its packets from the interfaces that netd or a container runtime has provided.
fn is_diversion(route: &ForeignRoute, ours: &Route, observed: &ObservedNamespace) -> bool {
    let link = route.link.as_ref().filter(|link| *link != "lo");
    let Some(device) = link.and_then(|link| observed.links.get(link)) else {
        return true;
    };

    // Only a namespace in which netd's route is a fallback has interfaces of a runtime.
    let is_ethernet = device.mac.is_some() && !matches!(device.kind.as_deref(), Some("tun" | "dummy"));
    let is_of_runtime = ours.fallback && is_ethernet;
    !is_of_runtime && !names::is_ours(device.alias.as_deref())
}
