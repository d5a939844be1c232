//! Lists the destinations whose flows can meet at one task.
//!
//! The flow program reads the list before IPVS has chosen a backend. It gives a flow another client port if that
//! port is in use towards another destination with the same service and target port.
//!
//! The port must differ that early because IPVS finds a reply's flow by backend and client alone, also for two minutes
//! after a connection has closed. So the program decides on the client's node: at a task's veth, and at `nvup` for the
//! host and the outside. A TCP connection moves only at its SYN. If no port is free, the flow keeps its own, and is
//! dropped and counted as `no_free_client_port` if an established connection claims that.
//!
//! docs/design/datapaths.md, "Colliding flows", has the rule for both data paths, and the flows that can still collide.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
};

use ebpf_abi::client_ports::Destination;
use model::Proto;

use crate::{
    desired::{Backend, DesiredMesh, MeshPort, MeshRange, MeshService, is_publishable, vip_addresses},
    rules::NodeRange,
};

/// An address with one of its ports, or with `None` for all other ports.
pub type DestinationKey = (IpAddr, Option<(Proto, u16)>);

/// The destinations of some or all services.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Destinations {
    pub entries: BTreeMap<DestinationKey, Destination>,
    /// The published ranges, each at a single address of this node.
    pub ranges: BTreeMap<NodeRange, Destination>,
    /// Flows through the host can collide only if they have one of these addresses.
    pub watched: BTreeSet<IpAddr>,
    /// Keys that several services have, such as a backend with port mappings of its own. The entries of these
    /// services are right only if they are computed together.
    pub shared: BTreeSet<DestinationKey>,
}

impl Destinations {
    /// Lists the destinations of all services in `wanted`.
    pub fn of(wanted: &DesiredMesh) -> Self {
        let node_addresses = wanted.local.iter().copied();
        let node_addresses = BTreeSet::from_iter(node_addresses.filter(|ip| is_publishable(ip) && !ip.is_loopback()));
        // Unlike a client outside, the host also reaches VIPs and tasks.
        let mut destinations = Destinations {
            watched: node_addresses.clone(),
            ..Destinations::default()
        };

        for (index, service) in &wanted.services {
            if service.vips.is_empty()
                && served_ports(service).next().is_none()
                && served_ranges(service).next().is_none()
            {
                continue;
            }

            // Services with a common backend count as one.
            let mut tasks = service.backends.values().flat_map(Backend::addresses);
            let earlier = tasks.find_map(|address| Some(destinations.entries.get(&(address, None))?.service));
            destinations.add_service(earlier.unwrap_or(*index), service, &node_addresses);

            if let Some(earlier) = earlier.and_then(|index| wanted.services.get(&index)) {
                destinations.watch(earlier);
            }
            if earlier.is_some() || has_two_ports_to_one_target(service) {
                destinations.watch(service);
            }
        }
        destinations
    }

    fn add_service(&mut self, index: u32, service: &MeshService, node_addresses: &BTreeSet<IpAddr>) {
        let same_port = Destination {
            service: index,
            ..Destination::default()
        };
        for address in service.backends.values().flat_map(Backend::addresses) {
            self.add(
                (address, None),
                Destination {
                    is_task: 1,
                    ..same_port
                },
            );
        }
        let vips = Vec::from_iter(service.vips.values().flat_map(vip_addresses));
        for vip in &vips {
            self.add((*vip, None), same_port);
        }

        for range in served_ranges(service) {
            let addresses = node_addresses
                .iter()
                .filter(|ip| range.on.as_ref().is_none_or(|on| on.contains(ip)));
            self.ranges
                .extend(addresses.map(|address| (NodeRange::new(*address, range), same_port)));
        }

        // A port that is published on several addresses appears once for each.
        let mut targets = BTreeMap::new();
        for port in served_ports(service) {
            let has_other_targets = service.others.keys().any(|id| service.target(id, port) != port.target);
            let destination = Destination {
                target: port.target.to_be(),
                has_other_targets: has_other_targets.into(),
                ..same_port
            };
            let of_node = node_addresses
                .iter()
                .filter(|ip| port.on.as_ref().is_none_or(|on| on.contains(ip)));
            let number = Some((port.proto, port.published));
            targets.extend(of_node.map(|address| ((*address, number), destination)));

            // A kept port of a VIP leads to one port for its tasks, and to another for the clients of the host.
            let is_kept = service.kept_ports.keys().any(|id| service.keeps_port(id, port));
            let at_vip = Destination {
                has_other_targets: (has_other_targets || is_kept).into(),
                ..destination
            };
            if !port.host {
                targets.extend(vips.iter().map(|address| ((*address, number), at_vip)));
            }
        }
        for (key, destination) in targets {
            self.add(key, destination);
        }
    }

    fn add(&mut self, key: DestinationKey, destination: Destination) {
        if let Entry::Vacant(free) = self.entries.entry(key) {
            free.insert(destination);
        } else {
            self.shared.insert(key);
        }
    }

    /// Watches the addresses to which the host leads the service's published ports.
    fn watch(&mut self, service: &MeshService) {
        let local = service.backends.values().filter(|backend| backend.is_local());
        self.watched.extend(local.flat_map(Backend::addresses));
        self.watched.extend(service.vips.values().flat_map(vip_addresses));
    }
}

/// The published ports that lead to the service on this node.
fn served_ports(service: &MeshService) -> impl Iterator<Item = &MeshPort> {
    let has_local_backend = service.backends.values().any(Backend::is_local);
    service.ports.iter().filter(move |port| !port.host || has_local_backend)
}

/// The same for ranges.
fn served_ranges(service: &MeshService) -> impl Iterator<Item = &MeshRange> {
    let ranges = service.ranges.iter();
    ranges.filter(|range| !range.host || service.backends.values().any(Backend::is_local))
}

fn has_two_ports_to_one_target(service: &MeshService) -> bool {
    let mut targets = BTreeSet::new();
    served_ports(service).any(|port| {
        let mut ranges = service.ranges.iter().filter(|range| range.proto == port.proto);
        !targets.insert((port.proto, port.target))
            || ranges.any(|range| (range.first..=range.last).contains(&port.target))
    })
}

#[cfg(test)]
mod tests {
    use model::{Mac, NodeId, Vni, intent::Vip, row::Datapath};

    use super::*;
    use crate::desired::{BackendId, BackendLocation, BackendState, MeshNode};

    const NODE: [u8; 4] = [198, 18, 0, 1];
    const VIP: [u8; 4] = [10, 0, 0, 2];
    const TASK: [u8; 4] = [10, 0, 1, 2];

    /// A service with one local task. Each port has its number, its target, and whether its mode is `host`.
    fn service(ports: &[(u16, u16, bool)]) -> MeshService {
        let vni = Vni::try_from(4096).unwrap();
        let id = BackendId {
            node: NodeId(1),
            endpoint: "web.1".parse().unwrap(),
        };
        let backend = Backend {
            vni,
            v4: Some(TASK.into()),
            v6: None,
            mac: Mac([2; 6]),
            location: BackendLocation::Local { ifindex: 7 },
            slot: None,
            state: BackendState::Active,
            weight: 1,
            endpoint_weight: 1,
            is_suspected: false,
        };
        let ports = ports.iter().map(|&(published, target, host)| MeshPort {
            published,
            target,
            proto: Proto::Tcp,
            host,
            on: None,
            mark: published.into(),
        });
        MeshService {
            vips: [(
                vni,
                Vip {
                    v4: VIP.into(),
                    v6: None,
                },
            )]
            .into(),
            backends: [(id, backend)].into(),
            ports: ports.collect(),
            ..MeshService::default()
        }
    }

    fn destinations_of(services: Vec<MeshService>) -> Destinations {
        Destinations::of(&DesiredMesh {
            node: MeshNode {
                id: NodeId(1),
                vtep: NODE.into(),
                datapath: Datapath::Ipvs,
            },
            local: [NODE.into()].into(),
            local_prefixes: BTreeSet::new(),
            early: true,
            services: (1..).zip(services).collect(),
        })
    }

    #[test]
    fn only_the_port_whose_target_an_update_changes_has_other_targets() {
        let mut web = service(&[(80, 8080, false), (443, 443, false)]);
        let old_task = web.backends.keys().next().unwrap().clone();
        let changed = web.ports.first().unwrap().clone();
        web.others.insert(old_task, [(changed, 80)].into());

        let entries = destinations_of(vec![web]).entries;
        let found = [80, 443].map(|port| entries[&(IpAddr::from(VIP), Some((Proto::Tcp, port)))].has_other_targets);
        assert_eq!(found, [1, 0]);
    }

    #[test]
    fn outside_clients_are_watched_only_where_two_ports_can_meet() {
        for (ports, is_watched) in [
            ([(80, 80, false), (443, 443, false)], false),
            ([(80, 80, false), (8080, 80, false)], true),
            ([(80, 80, false), (8080, 80, true)], true),
        ] {
            let watched = destinations_of(vec![service(&ports)]).watched;
            let found = [NODE, VIP, TASK].map(|address| watched.contains(&IpAddr::from(address)));
            assert_eq!(found, [true, is_watched, is_watched], "{ports:?}");
        }
    }

    #[test]
    fn the_port_mappings_of_a_backend_count_as_its_service() {
        let mut mappings = service(&[(9090, 80, true)]);
        mappings.vips.clear();
        let found = destinations_of(vec![service(&[(8080, 80, false)]), mappings]);

        let rows = [
            (VIP, None, 0, 0),
            (TASK, None, 0, 1),
            (VIP, Some(8080), 80, 0),
            (NODE, Some(8080), 80, 0),
            (NODE, Some(9090), 80, 0),
        ];
        let expected = rows.map(|(address, port, target, is_task)| {
            let key = (IpAddr::from(address), port.map(|port| (Proto::Tcp, port)));
            (
                key,
                Destination {
                    service: 1,
                    target: u16::to_be(target),
                    is_task,
                    has_other_targets: 0,
                },
            )
        });
        assert_eq!(found.entries, BTreeMap::from(expected));
        assert_eq!(found.shared, BTreeSet::from([(TASK.into(), None)]));
        assert!(found.watched.contains(&IpAddr::from(VIP)));
    }
}
