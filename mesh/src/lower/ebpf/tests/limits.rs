//! Tests that problems are reported while the rest is applied: full maps, allow lists, invalid rows.

use ebpf_abi::{SvcVal, options::SVC_ALLOW};

use super::*;
use crate::MeshProblem;

#[test]
fn what_cannot_be_used_is_named() {
    let mut bare = backend(2, 2);
    (bare.1.v4, bare.1.v6) = (None, None);
    let mut absent = backend(3, 1);
    absent.1.location = BackendLocation::Local { ifindex: 0 };
    let mut ours = backend(4, 2);
    ours.1.location = BackendLocation::Remote {
        vtep: ME,
        datapath: Datapath::Ebpf,
    };
    let mut six = backend(8, 2);
    six.1.location = BackendLocation::Remote {
        vtep: "fd18::2".parse().unwrap(),
        datapath: Datapath::Ipvs,
    };
    let mut twin = backend(6, 3);
    twin.1.mac = backend(5, 2).1.mac;
    let mut w = web(&["80"], [bare, absent, ours, six, backend(5, 2), twin]);
    w.services.insert(
        9,
        MeshService {
            vips: BTreeMap::new(),
            ..service(&["80"], [backend(7, 2)])
        },
    );
    let mut o = small();
    let p = settle(&w, &mut o);
    assert_eq!(leads_to(&o, &key("198.18.0.1", 0, 80, 6)), Some([5].into()));
    let count = |f: fn(&MeshProblem) -> bool| p.problems.iter().filter(|p| f(p)).count();
    assert_eq!(count(|p| matches!(p, MeshProblem::Unreachable(..))), 4);
    assert_eq!(count(|p| matches!(p, MeshProblem::DuplicateMac(..))), 1);
    assert_eq!(
        count(|p| matches!(p, MeshProblem::Taken(9, _, 7))),
        3,
        "{:?}",
        p.problems
    );
    assert!(
        p.problems
            .iter()
            .all(|p| !p.to_problem(|_| model::problem::Subject::Other).remedies.is_empty())
    );
}

#[test]
fn an_allow_list_that_does_not_fit_closes_the_ports() {
    let mut w = web(&["80", "81,mode=host"], [backend(1, 1), backend(2, 2)]);
    w.services.get_mut(&7).unwrap().traffic.allow_from = ["192.0.2.0/24".parse().unwrap()].into();
    let mut o = small();
    o.sizes.options = 0;
    let problems = settle(&w, &mut o).problems;
    assert!(matches!(problems[..], [MeshProblem::Full { map: "options", .. }]));
    assert!(o.services.contains_key(&key("198.18.0.1", 0, 81, 6)));
    for (key, value) in &o.services {
        assert_eq!(
            value.flags & SVC_ALLOW != 0,
            key.vni == 0,
            "the service's own networks need no list"
        );
    }
    o.sizes.options = 10;
    assert!(!plan(&w, &o).is_empty());
    assert!(plan(&w, &o).additions(&o).is_empty(), "an old view allows nobody");
}

#[test]
fn full_maps_are_said_and_do_not_stop_the_rest() {
    let mut o = small();
    o.sizes = Sizes {
        flows: 0,
        options: 0,
        services: 4,
        backends: 3,
        lut: 1100,
        routes: 0,
        group_members: 0,
        targets: 1,
    };
    let mut w = web(&["80"], [backend(1, 1), backend(2, 2), backend(3, 3)]);
    w.services.insert(8, service(&["81"], [backend(1, 1)]));
    let p = settle(&w, &mut o);
    let full: BTreeSet<&str> = p
        .problems
        .iter()
        .filter_map(|p| {
            if let MeshProblem::Full { map, .. } = p {
                Some(*map)
            } else {
                None
            }
        })
        .collect();
    assert_eq!(full, ["backends", "services", "targets"].into());
    assert!(p.problems.contains(&MeshProblem::ShortRow {
        service: 8,
        wanted: 1021,
        got: 0
    }));
    assert_eq!(o.services.len(), 4);
    // A row that should grow but cannot keeps its place.
    let mut o = small();
    o.sizes.lut = 3000;
    settle(&web(&["80"], (1..=10).map(|n| backend(n, 2))), &mut o);
    let p = settle(&web(&["80"], (1..=11).map(|n| backend(n, 2))), &mut o);
    assert_eq!(
        p.problems,
        [MeshProblem::ShortRow {
            service: 7,
            wanted: 4093,
            got: 1021
        }]
    );
    assert_eq!(leads_to(&o, &key("198.18.0.1", 0, 80, 6)), Some((1..=11).collect()));
}

#[test]
fn foreign_content_does_not_confuse() {
    let w = web(&["80"], [backend(1, 1)]);
    let mut o = small();
    // Rows out of bounds, overlapping, of unknown services; a backend in cell 0.
    let row = |off, len, id| SvcVal {
        id,
        lut_off: off,
        lut_len: len,
        tport: 1,
        flags: 9,
    };
    o.services.insert(key("198.18.0.1", 0, 80, 6), row(u32::MAX, 1021, 7));
    o.services.insert(key("127.0.0.1", 0, 80, 6), row(39_999, 1021, 7));
    o.services.insert(key("10.77.0.2", 4096, 80, 6), row(10, 0, 3));
    o.services.insert(key("10.9.9.9", 4096, 80, 6), row(5, 1021, 3));
    let b = Cell {
        vni: 1,
        state: BACKEND_ACTIVE,
        ..Cell::default()
    };
    o.backends = vec![b, Cell { vni: 2, ..b }, Cell { vni: 2, ..b }];
    o.lut.insert(0, RowContent::Listed([1; 2000].into()));
    for step in plan(&w, &o).steps {
        o.apply(&step);
    }
    check(&o);
    assert!(plan(&w, &o).is_empty());
    assert_eq!(leads_to(&o, &key("198.18.0.1", 0, 80, 6)), Some([1].into()));
}

#[test]
fn all_rows_shrink_before_a_service_goes_without_one() {
    let mut o = small();
    o.sizes.lut = 4500;
    let mut w = web(&["80"], (1..=11).map(|n| backend(n, 2)));
    assert_eq!(compute_demand(&w, o.sizes.lut).longest_row, None);
    settle(&w, &mut o);
    let mut second = service(&["81"], (12..=22).map(|n| backend(n, 2)));
    second.vips.clear();
    w.services.insert(8, second);
    o.longest_row = compute_demand(&w, o.sizes.lut).longest_row;
    assert_eq!(o.longest_row, Some(1021));
    let makes_room = plan(&w, &o);
    apply(&mut o, &makes_room);
    assert_eq!(settle(&w, &mut o).problems, []);
    assert_eq!(leads_to(&o, &key("198.18.0.1", 0, 80, 6)), Some((1..=11).collect()));
    assert_eq!(leads_to(&o, &key("198.18.0.1", 0, 81, 6)), Some((12..=22).collect()));
}
