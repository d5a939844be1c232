//! Orders the writes when a published port or a route of the proxy moves from one VIP of a service to another.
//!
//! The host's rules lead each port to one VIP. When a service changes its network, the port moves to the new network's
//! VIP, at the latest when the last task on the former network drains. From then on the former VIP refuses connections.
//! So its sandbox must be written after the host's rules, whereas all other sandboxes come before them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddrV4},
};

use mesh::ipvs::{
    Family, Lowered,
    rules::{HostRules, Transport},
};
use model::Vni;

/// What a client connects to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Frontend<'a> {
    /// A published port, or the first port of a published range.
    Published {
        transport: Transport,
        port: u16,
        on: &'a Option<BTreeSet<IpAddr>>,
        family: Family,
    },
    /// An address that the HTTPS proxy dials.
    Routed(SocketAddrV4),
}

/// Returns the networks of `lowered` from whose VIPs `wanted` leads clients away, compared with `installed`.
///
/// A network that also receives clients is left out, because it must be ready for them.
pub(super) fn networks_that_lose_clients(
    installed: Option<&HostRules>,
    wanted: &HostRules,
    lowered: &Lowered,
) -> BTreeSet<Vni> {
    let Some(installed) = installed else {
        return BTreeSet::new();
    };

    let former_destinations = destinations(installed);
    let mut losing = BTreeSet::new();
    let mut receiving = BTreeSet::new();
    for (frontend, destination) in destinations(wanted) {
        if let Some(former) = former_destinations.get(&frontend)
            && *former != destination
        {
            losing.extend(network_of_vip(lowered, *former));
            receiving.extend(network_of_vip(lowered, destination));
        }
    }
    &losing - &receiving
}

fn network_of_vip(lowered: &Lowered, vip: IpAddr) -> Option<Vni> {
    let mut networks = lowered.networks.iter();
    networks.find_map(|(vni, sandbox)| sandbox.vips.contains_key(&vip).then_some(*vni))
}

/// The address to which the rules lead each frontend.
fn destinations(rules: &HostRules) -> BTreeMap<Frontend<'_>, IpAddr> {
    let mut all = BTreeMap::new();
    for published in &rules.published {
        let addresses = [published.v4.map(IpAddr::V4), published.v6.map(IpAddr::V6)];
        for address in addresses.into_iter().flatten() {
            let frontend = Frontend::Published {
                transport: published.transport,
                port: published.port,
                on: &published.on,
                family: Family::of(address),
            };
            all.insert(frontend, address);
        }
    }

    for range in &rules.ranges {
        let frontend = Frontend::Published {
            transport: range.transport,
            port: range.first,
            on: &range.on,
            family: Family::of(range.to),
        };
        all.insert(frontend, range.to);
    }

    for (dialed, vip) in rules.proxy.iter().flat_map(|proxy| &proxy.ports) {
        all.insert(Frontend::Routed(*dialed), IpAddr::V4(*vip));
    }
    all
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh::ipvs::rules::{Allow, Published};

    use super::*;

    fn vni(network: u8) -> Vni {
        Vni::try_from(4096 + u32::from(network)).unwrap()
    }

    fn vip(network: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, network, 2)
    }

    /// Rules that lead each port to the VIP of a network.
    fn host_rules(ports: &[(u16, u8)]) -> HostRules {
        let published = ports.iter().map(|(port, network)| Published {
            transport: Transport::Tcp,
            port: *port,
            on: None,
            v4: Some(vip(*network)),
            v6: None,
            target: *port,
            allow: Allow::All,
            masquerade: false,
        });
        HostRules {
            published: published.collect(),
            ..HostRules::default()
        }
    }

    #[test]
    fn only_a_network_that_a_port_leaves_comes_after_the_host() {
        let mut lowered = Lowered::default();
        for network in [1, 2] {
            let sandbox = lowered.networks.entry(vni(network)).or_default();
            sandbox.vips.entry(vip(network).into()).or_default();
        }
        let installed = host_rules(&[(80, 1), (443, 2)]);
        let losing = |ports: &[(u16, u8)]| networks_that_lose_clients(Some(&installed), &host_rules(ports), &lowered);

        assert_eq!(losing(&[(80, 2), (443, 2)]), BTreeSet::from([vni(1)]));
        assert!(losing(&[(80, 1), (443, 2)]).is_empty(), "no change");
        assert!(losing(&[(81, 2), (443, 2)]).is_empty(), "one port goes, another comes");
        assert!(losing(&[(80, 2), (443, 1)]).is_empty(), "both networks receive clients");
    }
}
