//! A change that is lowered without its steady backends leads to the same state as the whole change.

use model::row::Ipv4Ports;
use proptest::prelude::*;

use super::*;
use crate::{
    MeshRange, Nat64,
    ipvs::{Destinations, without_steady_backends},
};

/// The state of one backend.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Variant {
    Plain,
    Absent,
    Draining,
    /// It has the weight 1, and the others have 2.
    Light,
    WithoutIpv6,
    RefusesIpv6,
    Silent,
    OldTargetPort,
    Unattached,
    OnOtherNetwork,
    /// It has the addresses of the first backend.
    Twin,
}

fn variant() -> impl Strategy<Value = Variant> {
    use Variant::*;
    let unusual = vec![
        Absent,
        Draining,
        Light,
        WithoutIpv6,
        RefusesIpv6,
        Silent,
        OldTargetPort,
        Unattached,
        OnOtherNetwork,
        Twin,
    ];
    prop_oneof![2 => Just(Plain), 1 => proptest::sample::select(unusual)]
}

#[derive(Debug, Clone, Copy)]
struct Features {
    is_sticky: bool,
    has_range: bool,
    translates: bool,
    may_reset: bool,
    has_host_port: bool,
    has_second_network: bool,
}

fn features() -> impl Strategy<Value = Features> {
    let rarely = || proptest::bool::weighted(0.1);
    // The rare features prevent the narrowing that most cases should test.
    let rare = (rarely(), rarely(), rarely());
    (any::<[bool; 3]>(), rare).prop_map(|(flags, (is_sticky, has_host_port, has_second_network))| Features {
        is_sticky,
        has_range: flags[0],
        translates: flags[1],
        may_reset: flags[2],
        has_host_port,
        has_second_network,
    })
}

fn mesh_of(features: Features, variants: &[Variant]) -> DesiredMesh {
    let web_port = port("80:80", 1);
    let mut web = service(&[("80:80", 1), ("53:53/udp", 2)], []);
    web.traffic.sticky = features.is_sticky.then_some(model::spec::Sticky { timeout_s: 60 });
    web.nat64 = features.translates.then(Nat64::default);
    web.may_reset = features.may_reset;
    web.ports
        .extend(features.has_host_port.then(|| port("81,mode=host", 3)));
    web.ranges.extend(features.has_range.then_some(MeshRange {
        first: 1000,
        last: 1009,
        proto: Proto::Udp,
        host: false,
        on: None,
    }));
    if features.has_second_network {
        web = on_db(web);
    }

    let (_, first) = backend(1, APP, 2);
    for (number, variant) in (1..).zip(variants) {
        let network = if *variant == Variant::OnOtherNetwork { DB } else { APP };
        let (id, mut backend) = backend(number, network, number % 2 + 1);
        backend.weight = 2;
        match variant {
            Variant::Absent => continue,
            Variant::Plain | Variant::OnOtherNetwork => {}
            Variant::Draining => backend.state = BackendState::Draining,
            Variant::Light => backend.weight = 1,
            Variant::WithoutIpv6 => backend.v6 = None,
            Variant::RefusesIpv6 => {
                if let Some(nat64) = &mut web.nat64 {
                    nat64.ipv4_ports.insert(id.clone(), Ipv4Ports::all());
                }
            }
            Variant::Silent => {
                web.silent.insert(id.clone(), [web_port.clone()].into());
            }
            Variant::OldTargetPort => {
                web.others.insert(id.clone(), [(web_port.clone(), 8080)].into());
            }
            Variant::Unattached => backend.location = BackendLocation::Local { ifindex: 0 },
            Variant::Twin => {
                backend.v4 = first.v4;
                backend.v6 = first.v6;
            }
        }
        web.backends.insert(id, backend);
    }
    wanted([web])
}

/// The table of the network `APP` on a kernel without `mh`, where the weights of a sticky service depend on each other.
fn table_of(lowered: &Lowered) -> IpvsTable {
    let mut table = lowered.networks[&vni(APP)].table.clone();
    table.replace_missing_schedulers(&[Scheduler::Sh, Scheduler::Wrr].into());
    table
}

/// The destinations without a weight. The reconciler schedules their removal anew at each change, so it must see all.
fn draining_destinations(table: &IpvsTable) -> BTreeSet<(ServiceKey, DestKey)> {
    let mut draining = BTreeSet::new();
    for (key, service) in &table.services {
        let without_weight = service.dests.iter().filter(|(_, dest)| dest.weight == 0);
        draining.extend(without_weight.map(|(dest, _)| (*key, *dest)));
    }
    draining
}

/// Checks a narrowed change against the whole one. Returns whether the change could be narrowed.
fn check_narrowed_change(before: &DesiredMesh, after: &DesiredMesh) -> bool {
    let Some(parts) = without_steady_backends(before, after) else {
        return false;
    };
    let [part_before, part_after] = parts.each_ref().map(lower);
    if !part_before.differs_in_backends_alone(&part_after) {
        return false;
    }
    let [whole_before, whole_after] = [before, after].map(lower);
    assert!(whole_before.differs_in_backends_alone(&whole_after));

    let mut table = table_of(&whole_before);
    let old = table.select(&table_of(&part_before));
    let new = table_of(&part_after);
    assert_eq!(plan(&old, &new), plan(&table, &table_of(&whole_after)));
    assert_eq!(
        draining_destinations(&new),
        draining_destinations(&table_of(&whole_after))
    );
    table.replace(&old, new);
    assert_eq!(table, table_of(&whole_after));

    let outline = whole_before.outline().replace_targets(&part_before, &part_after);
    assert_eq!(outline, Some(whole_after.outline()));

    let [old, new] = parts.each_ref().map(Destinations::of);
    let mut entries = Destinations::of(before).entries;
    entries.retain(|key, _| !old.entries.contains_key(key));
    entries.extend(new.entries);
    assert_eq!(entries, Destinations::of(after).entries);
    true
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn a_narrowed_change_has_the_effect_of_the_whole_one(
        features in features(),
        before in proptest::collection::vec(variant(), 7),
        changes in proptest::collection::vec((0..7usize, variant()), 1..4),
    ) {
        let mut after = before.clone();
        for (position, variant) in changes {
            after[position] = variant;
        }
        check_narrowed_change(&mesh_of(features, &before), &mesh_of(features, &after));
    }
}

#[test]
fn a_change_among_200_backends_lowers_two() {
    let features = Features {
        is_sticky: false,
        has_range: true,
        translates: true,
        may_reset: true,
        has_host_port: false,
        has_second_network: false,
    };
    let before = mesh_of(features, &[Variant::Plain; 200]);

    // The even numbers are local backends, the odd ones remote.
    for (position, variant) in [(98, Variant::Draining), (99, Variant::Draining), (99, Variant::Absent)] {
        let mut variants = [Variant::Plain; 200];
        variants[position] = variant;
        let after = mesh_of(features, &variants);

        let [narrowed, _] = without_steady_backends(&before, &after).unwrap();
        assert_eq!(narrowed.services[&7].backends.len(), 2, "{variant:?}");
        assert!(check_narrowed_change(&before, &after), "{variant:?}");
        assert!(check_narrowed_change(&after, &before), "{variant:?}");
    }
}
