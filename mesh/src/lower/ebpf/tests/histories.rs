//! Property tests over arbitrary sequences of desired meshes.

use proptest::prelude::*;

use super::*;

/// The address families that a backend has.
#[derive(Debug, Clone, Copy)]
enum Families {
    Both,
    OnlyV4,
    OnlyV6,
}

fn any_backend() -> impl Strategy<Value = (BackendId, Backend)> {
    let families = prop_oneof![2 => Just(Families::Both), 1 => Just(Families::OnlyV4), 1 => Just(Families::OnlyV6)];
    let choices = (1u8..30, 1u8..4, families, any::<bool>(), any::<bool>());
    choices.prop_map(|(number, node, families, is_draining, is_on_other_network)| {
        let (id, mut backend) = backend(number, node);
        match families {
            Families::Both => {}
            Families::OnlyV4 => backend.v6 = None,
            Families::OnlyV6 => backend.v4 = None,
        }
        if is_draining {
            backend.state = BackendState::Draining;
        }
        if is_on_other_network && number % 5 == 0 {
            backend.vni = vni(5000);
        }
        (id, backend)
    })
}

fn any_wanted() -> impl Strategy<Value = DesiredMesh> {
    let service = (
        proptest::collection::vec(any_backend(), 0..15),
        proptest::collection::btree_set(1u16..20, 0..4),
        any::<bool>(),
        any_traffic(),
    );
    proptest::collection::btree_map(1u32..6, service, 0..5).prop_map(|services| {
        let services = services
            .into_iter()
            .map(|(index, (backends, ports, has_vip, traffic))| {
                let ports: Vec<String> = ports
                    .iter()
                    .map(|port| {
                        let on = if port % 3 == 0 { "198.18.0.1:" } else { "" };
                        let mode = if port % 4 == 0 { ",mode=host" } else { "" };
                        format!(
                            "{on}{port}:{}/{}{mode}",
                            port + 1,
                            if port % 2 == 0 { "udp" } else { "tcp" }
                        )
                    })
                    .collect();
                let mut service = service_of(&ports, backends);
                service.traffic = traffic;
                service
                    .vips
                    .values_mut()
                    .for_each(|vip| vip.v4 = Ipv4Addr::new(10, 77, 0, index as u8));
                if !has_vip {
                    service.vips.clear();
                }
                (index, service)
            });
        let mut desired = DesiredMesh {
            services: services.collect(),
            ..nothing()
        };
        // Vary the node's own addresses between the states.
        if desired.services.contains_key(&3) {
            desired.local.insert(IpAddr::V4(Ipv4Addr::new(172, 17, 0, 1)));
        }
        desired
    })
}

fn service_of(ports: &[String], backends: Vec<(BackendId, Backend)>) -> MeshService {
    service(&ports.iter().map(String::as_str).collect::<Vec<_>>(), backends)
}

/// Reaches `desired` as a daemon does that is killed at the step `cut` of its plan, and then plans anew.
fn apply_with_interruption(observed: &mut ObservedMaps, desired: &DesiredMesh, cut: proptest::sample::Index) {
    let mut interrupted = plan(desired, observed);
    interrupted.steps.truncate(cut.index(interrupted.steps.len() + 1));
    apply(observed, &interrupted);

    let remainder = plan(desired, observed);
    apply(observed, &remainder);
}

/// Checks that `observed` sends clients to the same backends as maps written from scratch for `desired`.
fn assert_same_as_fresh(observed: &ObservedMaps, desired: &DesiredMesh) {
    let mut fresh = small();
    for step in plan(desired, &fresh).steps {
        fresh.apply(&step);
    }

    assert_eq!(
        Vec::from_iter(observed.services.keys()),
        Vec::from_iter(fresh.services.keys())
    );
    for key in observed.services.keys() {
        assert_eq!(leads_to(observed, key), leads_to(&fresh, key));
    }
    assert_eq!(observed.targets, fresh.targets);
    assert_eq!(observed.options, fresh.options);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    /// Each desired state is reached through valid steps, and the next plan is empty.
    #[test]
    fn any_history_converges(
        history in proptest::collection::vec(any_wanted(), 1..6),
        cut in any::<proptest::sample::Index>(),
    ) {
        let mut observed = small();
        for desired in &history {
            apply_with_interruption(&mut observed, desired, cut);
            prop_assert_eq!(plan(desired, &observed).steps, vec![]);
            assert_same_as_fresh(&observed, desired);
        }

        let removal = plan(&nothing(), &observed);
        apply(&mut observed, &removal);
        prop_assert!(observed.services.is_empty() && observed.targets.is_empty());
        prop_assert!(observed.backends.iter().all(|cell| *cell == Cell::default()));
    }
}
