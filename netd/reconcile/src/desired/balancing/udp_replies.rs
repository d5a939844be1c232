//! Finds the networks by which a service's tasks send UDP replies, since its published UDP ports must lead there.

use std::collections::{BTreeMap, BTreeSet};

use cluster::view::egress::networks_by_default_route;
use mesh::BackendId;
use model::{
    Intent, NodeId, Proto, Vni,
    api::NodeHealth,
    intent::{Network, Service},
};
use netd_gossip::facts::Facts;

/// Computes [`mesh::MeshService::reply_networks`]. TCP replies from the address that was asked, so it needs none.
pub(super) fn reply_networks<'a>(intent: &'a Intent, service: &Service) -> Vec<&'a Network> {
    if !publishes_udp(service) {
        return Vec::new();
    }

    let names = networks_by_default_route(intent, service).into_iter();
    names.filter_map(|name| intent.networks.get(name)).collect()
}

pub(crate) fn has_frozen_routes(facts: &Facts, node: NodeId) -> bool {
    facts.health.get(&node) == Some(&NodeHealth::DaemonDown)
}

/// The networks on which the tasks have last reported their gateway, if netd is stopped on the nodes of all of them.
///
/// A published port leads to one network for the whole service, so any task that follows the intent takes precedence.
pub(super) fn frozen_gateway_networks(
    service: &mesh::MeshService,
    frozen_routes: &BTreeMap<BackendId, bool>,
) -> Option<BTreeSet<Vni>> {
    let mut networks = BTreeSet::new();
    for (id, backend) in &service.backends {
        if *frozen_routes.get(id)? {
            networks.insert(backend.vni);
        }
    }
    (!service.backends.is_empty()).then_some(networks)
}

pub(crate) fn publishes_udp(service: &Service) -> bool {
    let of_ports = service.ports.values().map(|port| port.spec.proto);
    let of_ranges = service.spec.port_ranges.iter().map(|range| range.proto);
    of_ports.chain(of_ranges).any(|proto| proto == Proto::Udp)
}

/// A service's networks in the order of its default routes if it had no egress gateway.
pub(super) fn networks_with_internal_last(intent: &Intent, service: &Service) -> Vec<Vni> {
    let names = service.spec.networks.iter();
    let mut networks = Vec::from_iter(names.filter_map(|name| intent.networks.get(name)));
    networks.sort_by_key(|network| network.internal);
    networks.iter().map(|network| network.vni).collect()
}

/// The first of `networks`, and the first of them that has IPv6.
pub(super) fn first_of_each_family(intent: &Intent, networks: &[Vni]) -> [Option<Vni>; 2] {
    let has_ipv6 = |vni: &Vni| {
        intent
            .network_by_vni(*vni)
            .is_some_and(|(_, network)| network.subnet6.is_some())
    };
    [networks.first().copied(), networks.iter().copied().find(has_ipv6)]
}
