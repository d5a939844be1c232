//! Orders the writes when a published port or a route of the proxy moves from one VIP of a service to another.
//!
//! The host's rules lead each port to one VIP. When a service changes its network, the port moves to the new network's
//! VIP, at the latest when the last task on the former network drains. From then on the former VIP refuses connections.
//! So its sandbox must be written after the host's rules, whereas all other sandboxes come before them. If the same
//! pass moves another port to that network, no order serves both ports, and the sandbox comes before the host's rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddrV4},
};

use mesh::{
    ipvs::{Family, Lowered},
    rules::{HostRules, Transport},
};
use model::Vni;

/// What a client connects to.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Frontend {
    /// A published port, or the first port of a published range.
    Published {
        transport: Transport,
        port: u16,
        on: Option<BTreeSet<IpAddr>>,
        family: Family,
    },
    /// An address that the HTTPS proxy dials.
    Routed(SocketAddrV4),
}

/// The address to which the host's rules lead each published port, range and route.
#[derive(Default)]
pub(super) struct PortDestinations(BTreeMap<Frontend, IpAddr>);

impl PortDestinations {
    pub(super) fn of(rules: &HostRules) -> Self {
        let mut all = BTreeMap::new();
        for published in &rules.published {
            let addresses = [published.v4.map(IpAddr::V4), published.v6.map(IpAddr::V6)];
            for address in addresses.into_iter().flatten() {
                let frontend = Frontend::Published {
                    transport: published.transport,
                    port: published.port,
                    on: published.on.clone(),
                    family: Family::of(address),
                };
                all.insert(frontend, address);
            }
        }

        for range in &rules.ranges {
            let frontend = Frontend::Published {
                transport: range.transport,
                port: range.first,
                on: range.on.clone(),
                family: Family::of(range.to),
            };
            all.insert(frontend, range.to);
        }

        for (dialed, vip) in rules.proxy.iter().flat_map(|proxy| &proxy.ports) {
            all.insert(Frontend::Routed(*dialed), IpAddr::V4(*vip));
        }
        PortDestinations(all)
    }

    /// Returns the networks from whose VIPs `wanted` leads clients away.
    ///
    /// `lowered` must have at least the changed services. A VIP that it lacks is being removed, and is not considered:
    /// if a port leaves it in the same pass, the VIP goes before the host's rules change.
    ///
    /// A network that also receives a moved port is left out, because it must be ready for that port's clients.
    /// A new port does not count, since it has no clients yet.
    pub(super) fn networks_that_lose_clients(&self, wanted: &Self, lowered: &Lowered) -> BTreeSet<Vni> {
        let mut left = BTreeSet::new();
        let mut entered = BTreeSet::new();
        for (frontend, destination) in &wanted.0 {
            if let Some(former) = self.0.get(frontend)
                && former != destination
            {
                left.insert(former);
                entered.insert(destination);
            }
        }

        let mut losing = BTreeSet::new();
        for (vni, sandbox) in &lowered.networks {
            let has_any = |vips: &BTreeSet<&IpAddr>| sandbox.vips.keys().any(|vip| vips.contains(vip));
            if has_any(&left) && !has_any(&entered) {
                tracing::debug!("network {vni}: a port leaves it, so it is written after the host's rules");
                losing.insert(*vni);
            }
        }
        losing
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh::rules::{Allow, Published};

    use super::*;

    fn vni(network: u8) -> Vni {
        Vni::try_from(4096 + u32::from(network)).unwrap()
    }

    fn vip(network: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, network, 2)
    }

    /// Leads each port to the VIP of a network.
    fn destinations(ports: &[(u16, u8)]) -> PortDestinations {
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
        PortDestinations::of(&HostRules {
            published: published.collect(),
            ..HostRules::default()
        })
    }

    #[test]
    fn only_a_network_that_a_port_leaves_comes_after_the_host() {
        let mut lowered = Lowered::default();
        for network in [1, 2] {
            let sandbox = lowered.networks.entry(vni(network)).or_default();
            sandbox.vips.entry(vip(network).into()).or_default();
        }
        let installed = destinations(&[(80, 1), (443, 2)]);
        let losing = |ports: &[(u16, u8)]| installed.networks_that_lose_clients(&destinations(ports), &lowered);

        assert_eq!(losing(&[(80, 2), (443, 2)]), BTreeSet::from([vni(1)]));
        assert!(losing(&[(80, 1), (443, 2)]).is_empty(), "no change");
        assert!(losing(&[(81, 2), (443, 2)]).is_empty(), "one port goes, another comes");
        assert!(losing(&[(80, 2), (443, 1)]).is_empty(), "both networks receive clients");
        assert_eq!(
            losing(&[(80, 2), (443, 2), (9000, 1)]),
            BTreeSet::from([vni(1)]),
            "the clients of port 80 come before a new port"
        );
    }
}
