//! Which ports translate their IPv6 clients. Both data paths must agree.

use ebpf_abi::{
    nat64::{SVC_NAT64, embed},
    options::SVC_ALLOW,
};
use model::Proto;

use super::{super::desired::DesiredMaps, *};
use crate::{Nat64, rules::Allow};

#[derive(Debug, Clone, Copy)]
enum Task {
    OnIpv4Network,
    /// It listens on this port for IPv4 alone.
    Ipv4On(u16),
    Dual,
    DualDraining,
}

/// The first task runs on this node, and the second on another.
fn mesh_with(published: &str, tasks: &[Task]) -> DesiredMesh {
    let mut nat64 = Nat64::default();
    let mut backends = Vec::new();
    for (number, task) in (1..).zip(tasks) {
        let (id, mut backend) = backend(number, number);
        match *task {
            Task::OnIpv4Network => backend.v6 = None,
            Task::Ipv4On(port) => {
                nat64
                    .ipv4_ports
                    .insert(id.clone(), [(Proto::Tcp, port..=port)].into_iter().collect());
            }
            Task::Dual => {}
            Task::DualDraining => backend.state = BackendState::Draining,
        }
        backends.push((id, backend));
    }

    let mut mesh = web(&[published], backends);
    mesh.services.get_mut(&7).unwrap().nat64 = Some(nat64);
    mesh
}

#[test]
fn a_port_is_translated_only_while_no_backend_takes_ipv6() {
    use Task::*;
    const HOST_MODE: &str = "published=80,target=8080,mode=host";
    // The last column counts the backends that get new flows from the IPv6 entry, if there is one.
    let cases: [(&str, &[Task], bool, Option<usize>); 10] = [
        ("80:8080", &[OnIpv4Network, DualDraining], true, Some(0)),
        ("80:8080", &[OnIpv4Network], true, None),
        ("80:8080", &[Ipv4On(8080), Ipv4On(8080)], true, None),
        ("80:8080", &[Ipv4On(80)], false, Some(1)),
        ("80:8080", &[Dual, Dual], false, Some(2)),
        ("80:8080", &[Ipv4On(8080), Dual], false, Some(1)),
        ("80:8080", &[Ipv4On(8080), DualDraining], true, Some(0)),
        (HOST_MODE, &[Ipv4On(8080), Dual], true, None),
        (HOST_MODE, &[Dual, Ipv4On(8080)], false, Some(1)),
        (HOST_MODE, &[], false, None),
    ];

    for (published, tasks, is_translated, native_backends) in cases {
        let mut mesh = mesh_with(published, tasks);
        let maps = DesiredMaps::new(&mesh);
        let native = maps.services.get(&key("2001:db8::1", 0, 80, 6));
        let native = native.map(|entry| entry.set.map_or(0, |set| maps.sets[set].cells.len()));
        let on_ebpf = !TranslatedPorts::of(&mesh).ports().is_empty();
        let on_ipvs = crate::ipvs::lower(&mesh)
            .published
            .values()
            .any(|target| target.v6 == target.v4.map(embed));
        assert_eq!(
            (on_ebpf, on_ipvs, native),
            (is_translated, is_translated, native_backends),
            "{published} {tasks:?}"
        );

        mesh.services.get_mut(&7).unwrap().nat64 = None;
        assert_eq!(TranslatedPorts::of(&mesh), TranslatedPorts::default());
    }
}

#[test]
fn a_range_is_split_at_the_ports_on_which_a_backend_has_only_ipv4() {
    let range = crate::MeshRange {
        first: 1000,
        last: 65_535,
        proto: Proto::Tcp,
        host: false,
        on: None,
    };
    for (ipv4_ports, expected) in [
        ([80, 81], ["", "1000-65535"]),
        ([2001, 2000], ["2000-2001", "1000-1999 2002-65535"]),
        ([1000, 65_535], ["1000-1000 65535-65535", "1001-65534"]),
    ] {
        let mesh = mesh_with("80", &ipv4_ports.map(Task::Ipv4On));
        let service = &mesh.services[&7];
        let found = [
            service.translated_parts(&range),
            service.native_parts(&range, crate::family::Family::V6),
        ]
        .map(|parts| Vec::from_iter(parts.iter().map(|part| format!("{}-{}", part.first, part.last))).join(" "));
        assert_eq!(found, expected);
    }
}

#[test]
fn the_host_judges_the_client_and_the_entry_admits_only_the_translator() {
    let mut mesh = mesh_with("[2001:db8::1]:80:8080", &[Task::OnIpv4Network]);
    let allowed = BTreeSet::from(["2001:db8:1::/48".parse().unwrap()]);
    mesh.services
        .get_mut(&7)
        .unwrap()
        .traffic
        .allow_from
        .clone_from(&allowed);

    let port = TranslatedPorts::of(&mesh).ports().pop_first().unwrap();
    assert_eq!(port.allow, Allow::Only(allowed));
    assert_eq!(port.on, Some(["2001:db8::1".parse().unwrap()].into()));

    let entries = DesiredMaps::new(&mesh).services;
    assert_eq!(
        entries[&key("240.128.0.1", 0, 80, 6)].flags & (SVC_NAT64 | SVC_ALLOW),
        SVC_NAT64
    );
    assert!(!entries.contains_key(&key("198.18.0.1", 0, 80, 6)));
}

#[test]
fn a_native_port_and_one_without_an_ipv6_address_know_no_translator() {
    for (published, task) in [
        ("80:8080", Task::Ipv4On(84)),
        ("127.0.0.1:80:8080", Task::OnIpv4Network),
    ] {
        let entries = DesiredMaps::new(&mesh_with(published, &[task])).services;
        assert!(
            entries.values().all(|entry| entry.flags & SVC_NAT64 == 0),
            "{published}"
        );
    }
}
