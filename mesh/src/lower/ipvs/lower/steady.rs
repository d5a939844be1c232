//! Narrows a change to the backends that it concerns, so that one task of a large service does not lower all others.
//!
//! A backend is *steady* if the change leaves it alone, and it takes new flows on every port. Its destinations are then
//! the same before and after. The other destinations depend only on whether such backends exist: for example, a service
//! without any gets a refusing destination. So one steady backend can stand for all that have the same address families.
//!
//! An omitted backend may be the reason why a VIP has a service for UDP. That service is installed then, and so stays.

use std::collections::BTreeSet;

use crate::desired::{Backend, BackendId, BackendLocation, BackendState, ChangedBackends, DesiredMesh, MeshService};

/// Returns `before` and `after` without most of their steady backends, or `None` if no backend can be left out.
///
/// The caller lowers both results. If those [differ in backends alone](super::Lowered::differs_in_backends_alone), they
/// differ exactly as the lowered originals would. Otherwise the caller must lower the originals, because a new IPVS
/// service needs all of its destinations.
pub fn without_steady_backends(before: &DesiredMesh, after: &DesiredMesh) -> Option<[DesiredMesh; 2]> {
    let changed = ChangedBackends::between(before, after);
    let mut narrowed: Option<[DesiredMesh; 2]> = None;
    for (index, new) in &after.services {
        let Some(old) = before.services.get(index) else {
            continue;
        };
        let Some(needed) = select_needed_backends([old, new], |id| changed.contains(*index, id)) else {
            continue;
        };

        for mesh in narrowed.get_or_insert_with(|| [before.clone(), after.clone()]) {
            if let Some(service) = mesh.services.get_mut(index) {
                service.backends.retain(|id, _| needed.contains(id));
            }
        }
    }
    narrowed
}

/// Selects the backends that are not steady, and a steady one for each set of address families. Returns `None` if all
/// are needed.
fn select_needed_backends(
    versions: [&MeshService; 2],
    is_changed: impl Fn(&BackendId) -> bool,
) -> Option<BTreeSet<&BackendId>> {
    if versions.into_iter().any(compares_its_backends) {
        return None;
    }

    let [old, new] = versions;
    let mut needed = BTreeSet::from_iter(old.backends.keys().filter(|id| is_changed(id)));
    let mut seen_families = BTreeSet::new();
    let mut omitted = Vec::new();
    for (id, backend) in &new.backends {
        let is_steady = !is_changed(id) && takes_all_flows(old, id, backend) && takes_all_flows(new, id, backend);
        if is_steady && !seen_families.insert((backend.v4.is_some(), backend.v6.is_some())) {
            omitted.push(backend);
        } else {
            needed.insert(id);
        }
    }

    // Backends with the same address share a destination, which must be computed from all of them.
    let mut needed_addresses = BTreeSet::new();
    for service in versions {
        let backends = needed.iter().filter_map(|id| service.backends.get(*id));
        needed_addresses.extend(backends.flat_map(Backend::addresses));
    }
    let mut omitted_addresses = omitted.iter().flat_map(|backend| backend.addresses());
    if omitted.is_empty() || omitted_addresses.any(|address| needed_addresses.contains(&address)) {
        return None;
    }
    Some(needed)
}

/// Whether the service compares its backends with each other: to choose one of several networks, the nearest nodes, the
/// tasks that keep a port, or the task behind a port in host mode.
/// Sticky services count on every kernel, because one without the scheduler `mh`
/// divides their weights by the common factor.
fn compares_its_backends(service: &MeshService) -> bool {
    service.vips.len() != 1
        || service.traffic.sticky.is_some()
        || service.distances.has_preference()
        || !service.kept_ports.is_empty()
        || service.ports.iter().any(|port| port.host)
        || service.ranges.iter().any(|range| range.host)
}

/// Whether a backend is a destination with a weight in each IPVS service of its families.
fn takes_all_flows(service: &MeshService, id: &BackendId, backend: &Backend) -> bool {
    let is_reachable = service.vips.contains_key(&backend.vni)
        && backend.addresses().next().is_some()
        && backend.location != (BackendLocation::Local { ifindex: 0 });
    let has_weight = backend.state == BackendState::Active && backend.weight > 0 && backend.endpoint_weight > 0;
    let refuses_ipv6 = service
        .nat64
        .as_ref()
        .is_some_and(|nat64| nat64.ipv4_ports.contains_key(id));
    is_reachable && has_weight && !backend.is_suspected && !refuses_ipv6 && !service.silent.contains_key(id)
}
