//! Derives what the HTTPS proxy may reach on other networks, for both data paths (`model/src/proxy_reach.rs`).

use std::{collections::BTreeSet, net::SocketAddrV4};

use ipnet::IpNet;
use mesh::{ProxyAccess, ProxyPortState, ipvs::Lowered, rules::ProxyRules};
use model::{Intent, Name, https::PROXY, intent::Service, proxy_reach};
use overlay::{DesiredOverlay, names};

/// The proxy's access to one service.
pub(super) fn access_to(intent: &Intent, name: &Name, service: &Service) -> ProxyAccess {
    let mut access = ProxyAccess::default();
    let ports = proxy_reach::ports_across_networks(intent, name, service);
    if ports.is_empty() {
        return access;
    }
    // The leader creates that network a moment after the first route.
    let Some(own_network) = PROXY.parse::<Name>().ok().and_then(|name| intent.networks.get(&name)) else {
        return access;
    };

    for subnet in own_network.subnets() {
        if let IpNet::V4(subnet) = subnet {
            access.client_subnets.push(subnet.trunc());
        }
    }
    for port in ports {
        let state = if port.closed {
            ProxyPortState::Closed
        } else {
            ProxyPortState::Open
        };
        access.ports.insert(SocketAddrV4::new(port.address, port.port), state);
        access
            .networks
            .extend(intent.networks.get(&port.network).map(|network| network.vni));
    }
    access
}

/// The input of the host's rules with IPVS. Returns `None` if no proxy runs on this node.
pub(super) fn host_rules(desired: &DesiredOverlay, lowered: &Lowered) -> Option<ProxyRules> {
    let proxies = Vec::from_iter(desired.endpoints.values().filter(|endpoint| endpoint.is_proxy));
    let own_network = proxies.first()?.vni;
    Some(ProxyRules {
        device: names::host_end(own_network),
        sources: BTreeSet::from_iter(proxies.iter().filter_map(|endpoint| endpoint.v4)),
        ports: lowered.proxy_ports.clone(),
    })
}
