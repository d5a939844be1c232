//! Describes the ways out of a service with `--egress`, for `service inspect`, `policy check`, the page and traces.
//!
//! The choices are those of [`super::egress`], which the data path follows too.

use std::net::IpAddr;

use model::{
    Intent, Name, NodeId,
    api::{AddressFamily, WayOutView},
    intent::Service,
    spec::Egress,
};
use netd_gossip::facts::Facts;
use netd_util::shell::Word;

use super::{
    egress::{address_obstacle, gateway_endpoint, gateway_obstacle, holder, proven_node_addresses, shared_network},
    is_routable_unicast, overlay_containing,
};

/// Whether `--egress` applies to connections to `address`.
pub fn is_outside(intent: &Intent, facts: &Facts, address: IpAddr) -> bool {
    is_routable_unicast(address)
        && overlay_containing(intent, address).is_none()
        && !proven_node_addresses(intent, facts).contains(&address)
        && !model::link_local::closed_metadata(intent).contains(&address)
}

/// Lists the way through a service's gateway, or else one way for each address family that its tasks can send outside.
/// A service without the option has none.
pub fn list(intent: &Intent, facts: &Facts, name: &Name) -> Vec<WayOutView> {
    let Some(service) = intent.services.get(name) else {
        return Vec::new();
    };
    let Some(egress) = &service.spec.egress else {
        return Vec::new();
    };

    let mut networks = service.networks().filter_map(|name| intent.networks.get(name));
    let has_ipv6 = networks.any(|network| !network.internal && network.subnet6.is_some());
    let mut families = vec![AddressFamily::Ipv4];
    if has_ipv6 && egress.gateway().is_none() {
        families.push(AddressFamily::Ipv6);
    }
    let ways = families.into_iter().map(|family| find(intent, facts, name, family));
    ways.flatten().collect()
}

/// Finds the way of a service's connections in one family. Returns `None` for a service without the option.
pub fn find(intent: &Intent, facts: &Facts, name: &Name, family: AddressFamily) -> Option<WayOutView> {
    let service = intent.services.get(name)?;
    let egress = service.spec.egress.as_ref()?;
    Some(match egress.gateway() {
        Some(gateway) => describe_gateway(intent, facts, service, gateway),
        None => describe_address(intent, facts, name, egress, family),
    })
}

fn describe_gateway(intent: &Intent, facts: &Facts, service: &Service, gateway: &Name) -> WayOutView {
    let network = shared_network(intent, service, gateway);
    let chosen = network
        .and_then(|name| intent.networks.get(name))
        .and_then(|network| gateway_endpoint(intent, facts, gateway, network.vni));
    let obstacle = match chosen {
        Some(_) => None,
        None => gateway_obstacle(intent, facts, service, gateway),
    };

    WayOutView {
        gateway: Some(gateway.clone()),
        network: network.cloned(),
        endpoint: chosen.map(|endpoint| endpoint.id.clone()),
        ..describe_state(intent, chosen.map(|endpoint| endpoint.node), obstacle)
    }
}

fn describe_address(intent: &Intent, facts: &Facts, name: &Name, egress: &Egress, family: AddressFamily) -> WayOutView {
    let address = egress.addresses().find(|address| AddressFamily::of(*address) == family);
    let obstacle = match address {
        Some(address) => address_obstacle(intent, facts, name, address),
        None => Some((
            format!("its --egress {egress} has no {family} address"),
            format!("netctl service update {name} --egress {},ADDRESS", Word(egress)),
        )),
    };

    let node = address.and_then(|address| holder(intent, facts, address));
    WayOutView {
        family: Some(family),
        address,
        ..describe_state(intent, node, obstacle)
    }
}

/// Fills in the node of an open way, or the cause and the hint of a closed one.
fn describe_state(intent: &Intent, node: Option<NodeId>, obstacle: Option<(String, String)>) -> WayOutView {
    let (closed, hint) = obstacle.unzip();
    WayOutView {
        node,
        hostname: node.and_then(|node| Some(intent.nodes.get(&node)?.hostname.clone())),
        closed,
        hint,
        ..WayOutView::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ChangingView;

    /// A cluster without any row, in which `web` has this option.
    fn with_option(egress: &str) -> (Intent, Name) {
        let web: Name = "web".parse().unwrap();
        let mut intent = ChangingView::default().intent;
        let mut service = intent.services.get(&web).unwrap().clone();
        service.spec.egress = Egress::parse_or_none(egress).unwrap();
        intent.services.insert(web.clone(), service);
        (intent, web)
    }

    #[test]
    fn each_closed_way_names_its_cause() {
        for (egress, causes) in [
            ("none", &[][..]),
            ("vpn", &["its gateway vpn does not exist"]),
            (
                "192.0.2.80",
                &[
                    "no node has its egress address 192.0.2.80",
                    "its --egress 192.0.2.80 has no IPv6 address",
                ],
            ),
        ] {
            let (intent, web) = with_option(egress);
            let ways = list(&intent, &Facts::default(), &web);
            let found = Vec::from_iter(ways.iter().map(|way| way.closed.as_deref().unwrap_or("open")));
            assert_eq!(found, causes, "{egress}");
        }
    }

    #[test]
    fn networks_and_egress_addresses_are_inside() {
        let (intent, _) = with_option("192.0.2.80");
        for (address, expected) in [
            ("192.0.2.81", true),
            ("2001:db8::1", true),
            ("192.0.2.80", false),
            ("10.77.0.9", false),
            ("169.254.7.7", false),
            ("224.0.0.251", false),
        ] {
            let found = is_outside(&intent, &Facts::default(), address.parse().unwrap());
            assert_eq!(found, expected, "{address}");
        }
    }
}
