//! Finds out where a task's table `main` sends the packets for the outside.

use crate::{
    handover::{Handover, ObjectKey},
    names,
    objects::{ForeignRoute, MAIN_TABLE, ObservedNamespace, Route, RouteKey, WantedNamespace},
};

/// A route with a prefix this short stands for the whole outside. VPN clients use 0.0.0.0/1 and 2000::/3.
const MAX_WIDE_PREFIX: u8 = 3;

pub(super) enum WayOut<'a> {
    /// By an interface of netd or of the container runtime.
    Open(Exit<'a>),
    /// The default route is intact, but narrower routes of the task cover it.
    Covered,
    /// The task has deleted the default route, or its interface.
    Deleted,
    /// The task's default route leads into a device of its own, or rejects the packets.
    Replaced,
}

/// The route of an open way out.
pub(super) struct Exit<'a> {
    pub(super) link: &'a str,
    /// 1 if two halves stand in for the default route, else 0.
    pub(super) prefix_len: u8,
    /// Whether this route or another wide one leads via a task, instead of via the node.
    pub(super) uses_gateway: bool,
}

/// Judges the family of `key`, which is netd's default route `ours`. Also records a route that overrides a fallback.
pub(super) fn find_way_out<'a>(
    record: &mut Handover,
    key: &RouteKey,
    ours: &'a Route,
    wanted: &WantedNamespace,
    observed: &'a ObservedNamespace,
) -> WayOut<'a> {
    let object = ObjectKey::route(key);
    let is_unplugged = record.interfaces.contains_key(&ours.link) && !observed.links.contains_key(&ours.link);
    let is_removed = is_unplugged || record.removed.contains(&object);
    let preferred_default = observed
        .foreign_routes
        .iter()
        .filter(|other| other.key == *key && (is_removed || other.metric <= ours.metric(key)))
        .min_by_key(|other| other.metric);
    let halves = observed.find_covering_halves(key.to);

    match preferred_default {
        Some(other) if is_diversion(other, ours, observed) => return WayOut::Replaced,
        Some(other @ ForeignRoute { link: Some(link), .. })
            if ours.fallback && (*link != ours.link || leads_to_gateway(other, wanted)) =>
        {
            record.runtime_defaults.insert(object, link.clone());
        }
        None if halves.is_none() && (is_removed || record.runtime_defaults.contains_key(&object)) => {
            return WayOut::Deleted;
        }
        _ => {}
    }

    let wide_routes = observed.foreign_routes.iter().filter(|other| {
        let is_wide = (1..=MAX_WIDE_PREFIX).contains(&other.key.to.prefix_len());
        other.key.table == MAIN_TABLE && is_wide && key.to.contains(&other.key.to)
    });
    if wide_routes.clone().any(|other| is_diversion(other, ours, observed)) {
        return WayOut::Covered;
    }

    let deciding = halves.or(preferred_default);
    WayOut::Open(Exit {
        link: deciding.and_then(|route| route.link.as_deref()).unwrap_or(&ours.link),
        prefix_len: deciding.map_or(0, |route| route.key.to.prefix_len()),
        uses_gateway: wide_routes.chain(deciding).any(|route| leads_to_gateway(route, wanted)),
    })
}

/// Whether a route has another next hop than the node, on an interface of netd.
fn leads_to_gateway(route: &ForeignRoute, wanted: &WantedNamespace) -> bool {
    let (Some(link), Some(via)) = (&route.link, route.via) else {
        return false;
    };
    let is_node = via == names::gateway(via) || wanted.neighbours.contains_key(&(link.clone(), via));
    wanted.links.contains_key(link) && !is_node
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
