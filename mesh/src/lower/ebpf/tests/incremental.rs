//! Tests that incremental plans give the same maps as full plans.

use proptest::prelude::*;

use super::*;

/// A service whose backends and ports are its own.
fn any_service(index: u32) -> impl Strategy<Value = MeshService> {
    let backends = proptest::collection::btree_map(0u8..6, (1u8..4, any::<bool>()), 0..6);
    let ports = proptest::collection::btree_set(1u16..9, 0..4);
    (backends, ports, any::<bool>(), any_traffic()).prop_map(move |(backends, ports, vip, traffic)| {
        let backends = backends.into_iter().map(|(n, (node, draining))| {
            let (id, mut b) = backend(n + 10 * index as u8, node);
            if draining {
                b.state = BackendState::Draining;
            }
            (id, b)
        });
        let ports: Vec<String> = ports
            .iter()
            .map(|p| {
                format!(
                    "{}:{p}{}",
                    1000 * index as u16 + p,
                    if p % 4 == 0 { "/tcp,mode=host" } else { "" }
                )
            })
            .collect();
        let mut s = service(&ports.iter().map(String::as_str).collect::<Vec<_>>(), backends);
        s.traffic = traffic;
        let range = |port: &MeshPort| crate::MeshRange {
            first: port.published * 10,
            last: port.published * 10 + 6,
            proto: port.proto,
            host: port.host,
            on: None,
        };
        s.ranges = s.ports.iter().map(range).collect();
        for v in s.vips.values_mut() {
            (v.v4, v.v6) = (Ipv4Addr::new(10, 77, 0, index as u8), None);
        }
        if !vip {
            s.vips.clear();
        }
        s
    })
}

fn any_wanted() -> impl Strategy<Value = DesiredMesh> {
    let of = |index| proptest::option::of(any_service(index));
    (of(1), of(2), of(3), of(4)).prop_map(|(a, b, c, d)| DesiredMesh {
        services: (1..).zip([a, b, c, d]).filter_map(|(n, s)| Some((n, s?))).collect(),
        ..nothing()
    })
}

fn only(w: &DesiredMesh, services: &BTreeSet<u32>) -> DesiredMesh {
    let mut some = w.clone();
    some.services.retain(|index, _| services.contains(index));
    some
}

/// Meshes that each keep the services of the one before, but take their backends from a random other mesh.
fn any_backend_history() -> impl Strategy<Value = Vec<DesiredMesh>> {
    let steps = proptest::collection::vec((any_wanted(), any::<u8>()), 2..6);
    (any_wanted(), steps).prop_map(|(mut mesh, steps)| {
        let mut history = vec![mesh.clone()];
        for (other, bits) in steps {
            for (index, service) in &mut mesh.services {
                let Some(other) = other.services.get(index) else {
                    continue;
                };
                // One backend comes, goes or changes, so that most stay.
                let leaving = service.backends.keys().nth(usize::from(bits % 8)).cloned();
                service.backends.retain(|id, _| Some(id) != leaving.as_ref());
                if let Some((id, backend)) = other.backends.first_key_value() {
                    service.backends.retain(|_, known| known.mac != backend.mac);
                    service.backends.insert(id.clone(), *backend);
                }

                service.others.clear();
                if let Some((id, port)) = service.backends.keys().last().zip(service.ports.first())
                    && bits & 16 != 0
                {
                    service.others.insert(id.clone(), [(port.clone(), 9000)].into());
                }
            }
            history.push(mesh.clone());
        }
        history
    })
}

proptest! {
    #[test]
    fn deferred_purges_leave_nothing_behind(history in proptest::collection::vec(any_wanted(), 2..6)) {
        let (mut o, mut queue, mut before) = (small(), PurgeQueue::default(), nothing());
        let mut held = AppliedMaps::new(&before, small());
        let mut run = |held: &mut AppliedMaps, steps: Vec<MapStep>| {
            steps.iter().for_each(|step| held.apply(step));
            apply(&mut o, &MapPlan { steps, problems: Vec::new() });
        };
        for after in history {
            if queue.conflicts_with(&after) { run(&mut held, queue.take()) }
            let mut steps = held.plan(&before, &after).expect("no retired backend is in the way");
            queue.defer(&mut steps);
            run(&mut held, steps);
            before = after;
        }
        run(&mut held, queue.take());
        prop_assert_eq!(plan(&before, &o).steps, vec![]);
    }

    #[test]
    fn a_few_services_are_changed_as_all_would_be(
        history in prop_oneof![proptest::collection::vec(any_wanted(), 2..6), any_backend_history()],
    ) {
        let mut o = small();
        for step in plan(&history[0], &o).steps { o.apply(&step) }
        let mut held = AppliedMaps::new(&history[0], o);
        for pair in history.windows(2) {
            let [before, after] = pair else { unreachable!() };
            let differ = (1..5).filter(|n| before.services.get(n) != after.services.get(n)).collect();
            let steps = held.plan(&only(before, &differ), &only(after, &differ));
            let steps = steps.expect("what is a service's own touches no other one");
            for step in &steps { held.apply(step) }
            prop_assert_eq!(plan(after, held.observed()).steps, vec![]);
            prop_assert_eq!(&held, &AppliedMaps::new(after, held.observed().clone()));
        }
    }
}

#[test]
fn what_touches_other_services_is_planned_with_all() {
    let two = |a: &[&str], b: &[&str]| {
        let mut services = BTreeMap::from([(1, service(a, [backend(1, 2)])), (2, service(b, [backend(2, 2)]))]);
        services.values_mut().zip(2..).for_each(|(s, n)| {
            s.vips
                .values_mut()
                .for_each(|v| (v.v4, v.v6) = (Ipv4Addr::new(10, 77, 0, n), None));
        });
        DesiredMesh { services, ..nothing() }
    };
    let before = two(&["80"], &["81"]);
    let mut o = small();
    for step in plan(&before, &o).steps {
        o.apply(&step);
    }
    let held = AppliedMaps::new(&before, o);
    let first = BTreeSet::from([1]);
    let change = |after: &DesiredMesh| held.plan(&only(&before, &first), &only(after, &first));
    assert_eq!(change(&before), Some(vec![]));
    assert!(change(&two(&["80", "82"], &["81"])).is_some_and(|steps| !steps.is_empty()));
    assert_eq!(
        change(&two(&["80", "81"], &["81"])),
        None,
        "the port is the other one's"
    );
    let mut both = before.clone();
    both.services.get_mut(&1).unwrap().backends.extend([backend(2, 2)]);
    assert_eq!(change(&both), None, "a backend of both");
}
