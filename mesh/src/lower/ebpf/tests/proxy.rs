//! The ports that the HTTPS proxy reaches from its own network, in both lowerings.

use std::net::SocketAddrV4;

use ebpf_abi::{SVC_PROXY, TARGET_PROXY, options::SVC_ALLOW};

use super::{super::desired::DesiredMaps, *};
use crate::{
    ProxyAccess, ProxyPortState,
    ipvs::{self, Lowered},
};

const VIP: &str = "10.77.0.2";

fn dialed(address: &str) -> SocketAddrV4 {
    SocketAddrV4::new(address.parse().unwrap(), 8080)
}

/// `web` has a task on this node and one on another, and a route to port 8080.
fn routed(state: ProxyPortState) -> MeshService {
    let mut service = service(&[], [backend(1, 1), backend(2, 2)]);
    service.vip_marks.insert(vni(4096), 2);
    service.proxy = ProxyAccess {
        ports: [(dialed(VIP), state)].into(),
        networks: [vni(4096)].into(),
        client_subnets: vec!["10.99.0.0/16".parse().unwrap()],
    };
    service
}

fn lower_both(service: MeshService) -> (DesiredMaps, Lowered) {
    let wanted = DesiredMesh {
        services: [(7, service)].into(),
        ..nothing()
    };
    let maps = DesiredMaps::new(&wanted);
    let lowered = ipvs::lower(&wanted);
    assert!(maps.problems.is_empty() && lowered.problems.is_empty());
    (maps, lowered)
}

/// The number of backends that take the proxy's new connections to `address` with eBPF.
fn count_takers(maps: &DesiredMaps, address: &str) -> usize {
    let entry = maps.services[&key(address, 0, 8080, 6)];
    entry.set.map_or(0, |set| maps.sets[set].cells.len())
}

fn admitted_ports(maps: &DesiredMaps) -> BTreeSet<u16> {
    let for_proxy = maps.targets.keys().filter(|key| key.proto & TARGET_PROXY != 0);
    for_proxy.map(|key| u16::from_be(key.port)).collect()
}

#[test]
fn an_open_port_is_for_the_proxy_alone() {
    let mut service = routed(ProxyPortState::Open);
    service.traffic.allow_from = ["192.0.2.0/24".parse().unwrap()].into();
    let (maps, lowered) = lower_both(service);

    let without_network = Vec::from_iter(maps.services.iter().filter(|(key, _)| key.vni == 0));
    let [(_, entry)] = without_network[..] else {
        panic!("{without_network:?}")
    };
    assert_eq!(entry.flags & (SVC_PROXY | SVC_ALLOW), SVC_PROXY);
    assert_eq!(count_takers(&maps, VIP), 2);
    assert_eq!(admitted_ports(&maps), [8080].into());

    assert!(lowered.published.is_empty() && lowered.targets.is_empty());
    assert_eq!(lowered.proxy_ports, [(dialed(VIP), VIP.parse().unwrap())].into());
    let admitted = lowered.target_ranges.keys();
    let admitted = admitted.map(|range| format!("{}:{} from {:?}", range.address, range.first, range.clients));
    assert_eq!(Vec::from_iter(admitted), ["10.77.1.1:8080 from Subnet(10.99.0.0/16)"]);
}

#[test]
fn a_closed_port_keeps_only_what_open_connections_need() {
    let (maps, lowered) = lower_both(routed(ProxyPortState::Closed));
    assert_eq!(count_takers(&maps, VIP), 0);
    assert_eq!(admitted_ports(&maps), [8080].into());
    assert!(lowered.proxy_ports.is_empty() && lowered.target_ranges.is_empty());
}

#[test]
fn the_former_vip_leads_to_the_tasks_on_the_new_network() {
    const NEW_VIP: &str = "10.78.0.2";
    let mut service = routed(ProxyPortState::Open);
    for backend in service.backends.values_mut() {
        backend.state = BackendState::Draining;
    }

    let (id, mut moved) = backend(3, 2);
    moved.vni = vni(4097);
    service.backends.insert(id, moved);
    let vip = Vip {
        v4: NEW_VIP.parse().unwrap(),
        v6: None,
    };
    service.vips.insert(vni(4097), vip);
    service.proxy.ports.insert(dialed(NEW_VIP), ProxyPortState::Open);
    service.proxy.networks.insert(vni(4097));

    let (maps, lowered) = lower_both(service);
    for address in [VIP, NEW_VIP] {
        assert_eq!(count_takers(&maps, address), 1, "{address}");
        assert_eq!(lowered.proxy_ports[&dialed(address)], vip.v4, "{address}");
    }
}

#[test]
fn a_further_network_of_the_tasks_stays_out_of_reach() {
    let mut service = routed(ProxyPortState::Open);
    let (id, mut on_database_network) = backend(3, 1);
    on_database_network.vni = vni(4097);
    service.backends.insert(id, on_database_network);

    let (maps, lowered) = lower_both(service);
    assert_eq!(count_takers(&maps, VIP), 2);
    assert!(maps.targets.keys().all(|key| key.vni == 4096));
    assert_eq!(lowered.target_ranges.len(), 1);
}
