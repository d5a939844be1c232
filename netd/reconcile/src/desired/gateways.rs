//! Derives the gateways of the desired overlay: the endpoints that forward for others, and the sources barred to them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use cluster::view::{
    self,
    gateways::{choose_for_vip, is_gateway, is_gateway_service, node_addresses},
};
use model::{EndpointId, Intent, Map, Name, Vni};
use netd_agent::endpoints::Endpoint;
use netd_gossip::facts::{EndpointFact, Facts};
use overlay::{Gateway, Gateways};

use super::HostFacts;

/// `own` are this node's endpoints. They may send as gateways before their rows exist, so from their task's start on.
pub(super) fn desired_gateways(
    intent: &Intent,
    facts: &Facts,
    host: &HostFacts,
    own: &Map<EndpointId, Endpoint>,
) -> Gateways {
    if !intent.services.values().any(|service| service.spec.gateway) {
        return Gateways::default();
    }

    let local: BTreeSet<EndpointId> = own
        .iter()
        .filter(|(_, endpoint)| is_gateway_service(intent, endpoint.service.as_ref()))
        .map(|(id, _)| id.clone())
        .collect();

    let mut by_service: BTreeMap<_, Vec<EndpointFact<'_>>> = BTreeMap::new();
    for endpoint in view::endpoints(intent, facts).filter(|endpoint| is_gateway(intent, *endpoint)) {
        // This node's own row may outlast its endpoint.
        if let Some(service) = &endpoint.row.service
            && (endpoint.node != host.me || local.contains(endpoint.id))
        {
            by_service
                .entry((service, endpoint.row.vni))
                .or_default()
                .push(endpoint);
        }
    }

    let mut by_network: BTreeMap<Vni, Vec<Gateway>> = BTreeMap::new();
    for ((service, vni), endpoints) in by_service {
        let chosen = choose_for_vip(facts, endpoints.iter().copied()).map(|chosen| (chosen.node, chosen.id));
        for EndpointFact { node, id, row } in endpoints {
            let mut next_hops = Vec::from_iter(row.v4.map(IpAddr::V4));
            next_hops.extend(row.v6.map(IpAddr::V6));
            if chosen == Some((node, id)) {
                next_hops.extend(vip_addresses(intent, service, vni).into_iter().flatten());
            }
            by_network.entry(vni).or_default().push(Gateway {
                node: (node != host.me).then_some(node),
                id: id.clone(),
                mac: row.mac,
                next_hops,
            });
        }
    }

    Gateways {
        local,
        by_network,
        node_addresses: &node_addresses(intent, facts) | &host.addresses,
    }
}

fn vip_addresses(intent: &Intent, service: &Name, vni: Vni) -> Option<impl Iterator<Item = IpAddr>> {
    let (network, _) = intent.network_by_vni(vni)?;
    let vip = intent.services.get(service)?.vips.get(network)?;
    Some([IpAddr::V4(vip.v4)].into_iter().chain(vip.v6.map(IpAddr::V6)))
}
