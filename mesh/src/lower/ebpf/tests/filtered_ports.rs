//! Checks which ports pass the host's rules, and with which destination.

use model::Proto;

use super::*;
use crate::{desired::MeshRange, family::Family, filtered_ports::ConcernedPorts};

#[test]
fn only_concerned_ports_are_filtered() {
    let ports = ["8080:80", "8081:81,mode=host", "8082/udp", "127.0.0.1:8083:83"];
    let mut mesh = web(&ports, [backend(1, 1)]);
    let range = MeshRange {
        first: 9000,
        last: 9999,
        proto: Proto::Tcp,
        host: false,
        on: None,
    };
    mesh.services.get_mut(&7).unwrap().ranges.insert(range);

    for (named, expected) in [
        (8080..=8080, Some((8080, 8080, Some(8080)))),
        (80..=80, None),
        (81..=81, Some((8081, 8081, Some(81)))),
        (8081..=8081, Some((8081, 8081, Some(81)))),
        (8082..=8083, None),
        (9500..=20_000, Some((9500, 9999, None))),
    ] {
        let mut concerned = ConcernedPorts::default();
        concerned.insert(Family::V4, Proto::Tcp, named.clone());
        concerned.add_host_mode_ports(&mesh);

        let selected = concerned.select(&mesh);
        let numbers = Vec::from_iter(selected.iter().map(|port| (port.first, port.last, port.target)));
        assert_eq!(numbers, Vec::from_iter(expected), "{named:?}");
        assert!(selected.iter().all(|port| port.to == IpAddr::from([10, 77, 0, 2])));
    }
}

#[test]
fn the_host_keeps_a_port_in_host_mode_without_a_local_task() {
    let mesh = web(&["80,mode=host"], [backend(1, 2)]);
    assert!(ConcernedPorts::all().select(&mesh).is_empty());
}
