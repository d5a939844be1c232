//! Published ports on which the tasks listen themselves, in both lowerings.

use std::net::SocketAddrV4;

use ebpf_abi::{SVC_TARGETS, TARGET_HERE, TARGET_KEPT_AT_VIP, TARGET_PROXY};
use model::Proto;

use super::*;
use crate::{
    ProxyAccess, ProxyPortState,
    desired::BackendState::{Active, Draining},
    ipvs::{self, Family, Lowered, Mark, ServiceKey},
};

const VIP: &str = "10.77.0.2";
const NODE: &str = "198.18.0.1";

/// A broker with `9092:9094`. Each task has a state, and says whether it listens on 9092. All run on this node.
fn broker(tasks: &[(BackendState, bool)]) -> DesiredMesh {
    let mut broker = service(&["9092:9094"], []);
    for (number, (state, listens)) in (1..).zip(tasks) {
        let (id, backend) = backend(number, 1);
        if *listens {
            broker.kept_ports.insert(id.clone(), [(Proto::Tcp, 9092)].into());
        }
        broker.backends.insert(
            id,
            Backend {
                state: *state,
                ..backend
            },
        );
    }
    DesiredMesh {
        services: [(7, broker)].into(),
        ..nothing()
    }
}

/// The tasks and ports that new flows to `address` reach with eBPF. Follows the steps of the programs.
fn reached_with_ebpf(maps: &ObservedMaps, address: &str, vni: u32) -> Vec<(u8, u16)> {
    let key = key(address, vni, 9092, 6);
    let entry = maps.services[&key];

    let mut reached = Vec::new();
    for task in leads_to(maps, &key).unwrap() {
        let port_by = |proto| {
            let target = maps.targets.get(&TargetKey {
                addr: Addr::v4([10, 77, 1, task]),
                vni: 4096,
                port: key.port,
                proto,
            })?;
            let is_kept = target.flags & TARGET_KEPT_AT_VIP != 0 && address == VIP;
            Some(if is_kept { key.port } else { target.tport })
        };
        let overridden = port_by(6 | TARGET_HERE).filter(|_| entry.flags & SVC_TARGETS != 0);
        let for_local_client = overridden.unwrap_or(entry.tport);
        assert_eq!(port_by(6), Some(for_local_client), "a client on another node");
        reached.push((task, u16::from_be(for_local_client)));
    }
    reached
}

/// The same with IPVS, for the packets that get `mark`.
fn reached_with_ipvs(lowered: &Lowered, mark: Mark) -> Vec<(u8, u16)> {
    let service = &lowered.networks[&vni(4096)].table.services[&ServiceKey::by_mark(mark, Family::V4)];
    let active = service.dests.iter().filter(|(_, dest)| dest.weight > 0);
    let reached = active.map(|(key, _)| {
        let IpAddr::V4(address) = key.address else {
            panic!("{key}")
        };
        (address.octets()[3], if key.port == 0 { 9092 } else { key.port })
    });
    reached.collect()
}

#[test]
fn a_vip_keeps_a_port_on_which_tasks_listen_and_the_node_does_not() {
    // Each row: the tasks, and where port 9092 leads at the VIP and at the node.
    for (tasks, at_vip, at_node) in [
        (&[(Active, false)][..], &[(1, 9094)][..], &[(1, 9094)][..]),
        (&[(Active, true)], &[(1, 9092)], &[(1, 9094)]),
        (
            &[(Active, true), (Active, true)],
            &[(1, 9092), (2, 9092)],
            &[(1, 9094), (2, 9094)],
        ),
        (
            &[(Active, false), (Active, true)],
            &[(2, 9092)],
            &[(1, 9094), (2, 9094)],
        ),
        (&[(Draining, true), (Active, false)], &[(2, 9094)], &[(2, 9094)]),
    ] {
        let wanted = broker(tasks);
        let mut maps = small();
        assert_eq!(settle(&wanted, &mut maps).problems, []);
        assert_eq!(reached_with_ebpf(&maps, VIP, 4096), at_vip, "{tasks:?}");
        assert_eq!(reached_with_ebpf(&maps, NODE, 0), at_node, "{tasks:?}");

        let lowered = ipvs::lower(&wanted);
        let marks = &lowered.networks[&vni(4096)].vips[&VIP.parse().unwrap()];
        let published = marks.ports[&(Proto::Tcp, 9092)];
        let in_network = marks.kept.get(&(Proto::Tcp, 9092)).copied().unwrap_or(published);
        assert_eq!(reached_with_ipvs(&lowered, in_network), at_vip, "{tasks:?}");
        assert_eq!(reached_with_ipvs(&lowered, published), at_node, "{tasks:?}");
        assert!(lowered.targets.keys().all(|target| target.port == 9094));
    }
}

#[test]
fn a_draining_task_keeps_the_port_for_its_open_connections() {
    let serving = broker(&[(Active, true), (Active, false)]);
    let draining = broker(&[(Draining, true), (Active, false)]);

    let [before, after] = [&serving, &draining].map(|wanted| {
        let mut maps = small();
        settle(wanted, &mut maps);
        let ipvs_services = &ipvs::lower(wanted).networks[&vni(4096)].table.services;
        let dests = ipvs_services
            .iter()
            .map(|(key, service)| (*key, Vec::from_iter(service.dests.keys().copied())));
        let flags = maps.services[&key(VIP, 4096, 9092, 6)].flags;
        (flags, maps.targets.clone(), Vec::from_iter(dests))
    });
    assert_eq!(before, after);
}

#[test]
fn the_proxy_reaches_a_kept_port() {
    let mut wanted = broker(&[(Active, true)]);
    let subnet = "10.99.0.0/16".parse().unwrap();
    wanted.services.get_mut(&7).unwrap().proxy = ProxyAccess {
        ports: [(SocketAddrV4::new(VIP.parse().unwrap(), 9092), ProxyPortState::Open)].into(),
        networks: [vni(4096)].into(),
        client_subnets: vec![subnet],
    };

    let mut maps = small();
    settle(&wanted, &mut maps);
    assert_eq!(reached_with_ebpf(&maps, VIP, 0), [(1, 9092)]);
    let admitted = maps.targets.keys().filter(|key| key.proto & TARGET_PROXY != 0);
    assert!(admitted.map(|key| u16::from_be(key.port)).eq([9092, 9092]));

    let lowered = ipvs::lower(&wanted);
    assert_eq!(
        lowered.networks[&vni(4096)].vips[&VIP.parse().unwrap()].proxy_subnets,
        [subnet]
    );
    assert!(lowered.target_ranges.keys().map(|range| range.first).eq([9092]));
}
