//! Writing only the changed translated ports must give the same table as building it anew.

use proptest::prelude::*;

use super::*;
use crate::{
    Nat64,
    rules::{
        Allow, HostRules, Published, PublishedRange, Transport,
        nft::{Change, NftTable, SetChange, build_table, change},
    },
    stale::ForwardedPorts,
};

/// The port of each service. The last two share their number with the first, and differ in their address.
const PORTS: [&str; 6] = [
    "80:80",
    "80:80/udp",
    "81:80",
    "82:80",
    "[2001:db8::1]:80:80",
    "[2001:db8::2]:80:80",
];
const ALLOW_LISTS: [&[&str]; 4] = [
    &[],
    &["192.0.2.0/24"],
    &["2001:db8:1::/48"],
    &["2001:db8:1::/48", "2001:db8:2::/64"],
];

/// For each of [`PORTS`], the service that publishes it, if any. A service is an index into [`ALLOW_LISTS`].
type Services = [Option<usize>; PORTS.len()];

/// The mesh of those `services` whose index `is_included` picks. Having no backends, each translates its port.
fn mesh_of(services: &Services, is_included: impl Fn(usize) -> bool) -> DesiredMesh {
    let mut mesh = nothing();
    for (index, allow_list) in services.iter().enumerate() {
        if let Some(allow_list) = allow_list.filter(|_| is_included(index)) {
            let mut service = service(&[PORTS[index]], []);
            service.nat64 = Some(Nat64::default());
            service.traffic.allow_from = ALLOW_LISTS[allow_list].iter().map(|net| net.parse().unwrap()).collect();
            // A port that passes to another service gets another address behind the translator.
            let ports = service.ports.into_iter().map(|port| MeshPort {
                mark: 1 + allow_list as u32 % 2,
                ..port
            });
            service.ports = ports.collect();
            mesh.services.insert(index as u32, service);
        }
    }
    mesh
}

/// The table of `ports` alone.
fn partial_table(ports: &BTreeSet<Published>) -> NftTable {
    table_of(ports, BTreeSet::new())
}

/// The table of `ports` and of a range with an allow list, which never changes.
fn whole_table(ports: &BTreeSet<Published>) -> NftTable {
    let range = PublishedRange {
        transport: Transport::Tcp,
        first: 1000,
        last: 2000,
        on: None,
        to: "64:ff9b:1::1".parse().unwrap(),
        allow: Allow::Only(["2001:db8:3::/48".parse().unwrap()].into()),
        networks: BTreeSet::new(),
        masquerade: false,
    };
    table_of(ports, [range].into())
}

fn table_of(ports: &BTreeSet<Published>, ranges: BTreeSet<PublishedRange>) -> NftTable {
    let input = HostRules {
        nat64_device: Some("nv64".to_owned()),
        published: ports.clone(),
        ranges,
        ..HostRules::default()
    };
    build_table(&input.nat64_rules())
}

/// Follows a change of services as a node does, and checks each result against the one that is computed anew.
/// Returns the change for the kernel, or `None` if the whole table would be compared.
fn follow(before: &Services, after: &Services) -> Option<Vec<SetChange>> {
    let has_changed = |index: usize| before[index] != after[index];
    let applied = TranslatedPorts::of(&mesh_of(before, |_| true));
    let mut wanted = applied.clone();
    wanted.replace(&mesh_of(before, has_changed), &mesh_of(after, has_changed));
    assert_eq!(wanted, TranslatedPorts::of(&mesh_of(after, |_| true)));

    let [old, new] = applied.changed_ports(&wanted).unwrap();
    let mut forwarded = ForwardedPorts::new(&applied.ports(), &applied.ranges);
    forwarded.replace_ports(&old, &new);
    assert_eq!(forwarded, ForwardedPorts::new(&wanted.ports(), &wanted.ranges));

    let former_table = whole_table(&applied.ports());
    let mut table = former_table.clone();
    let Some(changes) = table.replace_elements(&partial_table(&old), &partial_table(&new)) else {
        assert_eq!(table, former_table);
        return None;
    };
    assert_eq!(table, whole_table(&wanted.ports()));
    match change(Some(&former_table.to_observed()), &table) {
        Change::None => assert_eq!(changes, []),
        whole_change => assert_eq!(whole_change, Change::Elements(changes.clone())),
    }
    Some(changes)
}

#[test]
fn only_the_first_or_last_entry_of_a_list_needs_the_whole_table() {
    const OPEN: Option<usize> = Some(0);
    const GUARDED: Option<usize> = Some(2);
    // The last column has the names of the changed sets.
    for (neighbour, before, after, expected) in [
        (OPEN, None, OPEN, Some("ports6")),
        (OPEN, OPEN, None, Some("ports6")),
        (GUARDED, None, GUARDED, Some("allowed6 guarded6 ports6")),
        (GUARDED, GUARDED, OPEN, Some("allowed6 guarded6")),
        (OPEN, GUARDED, Some(3), Some("allowed6 ports6")),
        (None, None, OPEN, None),
        (OPEN, OPEN, GUARDED, None),
        (OPEN, GUARDED, None, None),
    ] {
        let with_neighbour = |service| [neighbour, None, service, None, None, None];
        let changes = follow(&with_neighbour(before), &with_neighbour(after));
        let sets = changes.map(|changes| Vec::from_iter(changes.into_iter().map(|change| change.set)).join(" "));
        assert_eq!(sets.as_deref(), expected, "{neighbour:?}: {before:?} to {after:?}");
    }
}

#[test]
fn a_changed_range_needs_the_whole_table() {
    let mut mesh = mesh_of(&[Some(0); PORTS.len()], |_| true);
    let before = TranslatedPorts::of(&mesh);
    mesh.services.get_mut(&0).unwrap().ranges.extend([crate::MeshRange {
        first: 1000,
        last: 2000,
        proto: model::Proto::Udp,
        host: false,
        on: None,
    }]);
    assert_eq!(before.changed_ports(&TranslatedPorts::of(&mesh)), None);
}

proptest! {
    #[test]
    fn changed_ports_give_the_same_table_as_all_ports(
        before in prop::array::uniform6(prop::option::of(0..ALLOW_LISTS.len())),
        changes in prop::collection::vec((0..PORTS.len(), prop::option::of(0..ALLOW_LISTS.len())), 1..4),
    ) {
        let mut after = before;
        for (index, service) in changes {
            after[index] = service;
        }
        follow(&before, &after);
    }
}
