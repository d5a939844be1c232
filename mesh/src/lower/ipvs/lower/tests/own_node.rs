//! A task that calls a published port of its own node stays in its network's sandbox, and so keeps its address.

use super::*;
use crate::{MeshRange, ipvs::Destinations};

/// A service on both networks, with one task on this node and one on another.
fn on_two_networks(ports: &[(&str, u32)]) -> WantedService {
    let backends = [
        backend(1, APP, 1),
        backend(1, DB, 1),
        backend(2, APP, 2),
        backend(2, DB, 2),
    ];
    let mut web = on_db(service(ports, backends));
    web.backend_marks = [APP, DB].map(|network| (backend(1, network, 1).0, 257)).into();
    web
}

/// The addresses of the backends to which a mark leads in IPv4.
fn backends_of(sandbox: &Sandbox, mark: Mark) -> Vec<String> {
    let ipvs_service = &sandbox.table.services[&ServiceKey::by_mark(mark, Family::V4)];
    ipvs_service.dests.keys().map(|dest| dest.address.to_string()).collect()
}

#[test]
fn a_port_in_host_mode_leads_to_the_local_task_on_each_network() {
    let lowered = lower(&wanted([on_two_networks(&[("25,mode=host", 1)])]));
    for (network, local) in [(APP, "10.77.1.1"), (DB, "10.78.1.1")] {
        let sandbox = &lowered.networks[&vni(network)];
        let mark = sandbox.near[&([198, 18, 0, 1].into(), Proto::Tcp, 25)];
        assert_eq!(backends_of(sandbox, mark), [local]);
    }
}

#[test]
fn a_range_is_marked_at_the_addresses_that_publish_it() {
    let all = &["10.78.1.1", "10.78.2.2"][..];
    let local = &["10.78.1.1"][..];

    // Each row: host mode, the bound address, the marked addresses, and the backends on the second network.
    for (host, bound, marked, backends) in [
        (false, None, &["198.18.0.1"][..], all),
        (true, None, &["198.18.0.1"], local),
        (false, Some("198.18.0.1"), &["198.18.0.1"], all),
        (false, Some("192.0.2.7"), &[], all),
        (false, Some("198.18.0.2"), &[], all),
        (false, Some("127.0.0.1"), &[], all),
    ] {
        let mut web = on_two_networks(&[]);
        web.ranges.insert(MeshRange {
            first: 10_000,
            last: 20_000,
            proto: Proto::Udp,
            host,
            on: bound.map(|address| [address.parse().unwrap()].into()),
        });
        let mut mesh = wanted([web]);
        mesh.local_prefixes.insert("192.0.2.0/24".parse().unwrap());

        let sandbox = &lower(&mesh).networks[&vni(DB)];
        let addresses = sandbox.near_ranges.keys().map(|range| range.address.to_string());
        assert_eq!(Vec::from_iter(addresses), marked, "{bound:?}");
        for (range, mark) in &sandbox.near_ranges {
            assert_eq!(backends_of(sandbox, *mark), backends, "{range:?}");
            assert!(Destinations::of(&mesh).ranges.contains_key(range), "{range:?}");
        }
    }
}

#[test]
fn the_tasks_of_a_network_without_a_serving_backend_go_through_the_host() {
    use BackendState::{Active, Draining, Starting};

    // Each row: the state of the backend on each network, and whether that network balances the calls itself.
    for (states, expected) in [
        ([Some(Active), None], [true, false]),
        ([Some(Active), Some(Starting)], [true, false]),
        ([Some(Draining), Some(Active)], [true, true]),
        ([None, Some(Active)], [false, true]),
        ([None, None], [true, true]),
    ] {
        let backends = [APP, DB].into_iter().zip(states).filter_map(|(network, state)| {
            let (id, mut backend) = backend(1, network, 1);
            backend.state = state?;
            Some((id, backend))
        });
        let mut web = on_two_networks(&[("80", 1)]);
        web.backends = backends.collect();
        web.ranges.insert(MeshRange {
            first: 10_000,
            last: 20_000,
            proto: Proto::Udp,
            host: false,
            on: None,
        });

        let lowered = lower(&wanted([web]));
        let sandboxes = [APP, DB].map(|network| &lowered.networks[&vni(network)]);
        let has_port = sandboxes.map(|sandbox| sandbox.near.keys().any(|(address, ..)| address.is_ipv4()));
        let has_range = sandboxes.map(|sandbox| sandbox.near_ranges.keys().any(|range| range.address.is_ipv4()));
        assert_eq!([has_port, has_range], [expected; 2], "{states:?}");
    }
}
