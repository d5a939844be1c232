//! `--prefer`, and suspected nodes. One table holds for both lowerings.

use ebpf_abi::options::OptionKey;

use super::*;
use crate::ipvs::{self, Family, ServiceKey};

/// Task `n` runs on node `n`. Nodes 2 and 3 are in the zone of node 1.
fn zoned(lb: Lb) -> MeshService {
    let mut service = service(&["80"], (1..=4).map(|n| backend(n, n)));
    service.distances = (1..).map(NodeId).zip([0, 1, 1, 2]).collect();
    service.vip_marks.insert(vni(4096), 2);
    service.traffic.lb = lb;
    service.traffic.sticky = Some(Sticky::default());
    service
}

fn task(service: &mut MeshService, n: u8) -> &mut Backend {
    service.backends.get_mut(&backend(n, n).0).unwrap()
}

fn ipvs_leads_to(wanted: &DesiredMesh, vip: &str, port: u16) -> BTreeSet<u8> {
    let vip: IpAddr = vip.parse().unwrap();
    let sandbox = &ipvs::lower(wanted).networks[&vni(4096)];
    let marks = &sandbox.vips[&vip];
    let mark = marks
        .ports
        .values()
        .next()
        .filter(|_| port > 0)
        .copied()
        .or(marks.other);
    let dests = &sandbox.table.services[&ServiceKey::by_mark(mark.unwrap(), Family::of(vip))].dests;
    assert!(vip.is_ipv6() || dests.len() == 4, "far backends keep their flows");
    let chosen = dests.iter().filter(|(_, dest)| dest.weight > 0);
    chosen
        .map(|(at, _)| published_keys::encode_address(at.address).octets()[15])
        .collect()
}

#[test]
fn each_port_and_family_leads_to_the_nearest_tasks_that_serve_it() {
    type Case = (fn(&mut MeshService), [&'static [u8]; 3]);
    const KEYS: [(&str, u16, u16); 3] = [("10.77.0.2", 80, 6), ("10.77.0.2", 0, 0), ("fd00:0:0:1::ffff", 80, 6)];
    let cases: [Case; 7] = [
        (
            |s| s.distances = Default::default(),
            [&[1, 2, 3, 4], &[1, 2, 3, 4], &[1, 2, 3, 4]],
        ),
        (|_| {}, [&[1], &[1], &[1]]),
        (
            |s| task(s, 1).state = BackendState::Draining,
            [&[2, 3], &[2, 3], &[2, 3]],
        ),
        (|s| (1..=3).for_each(|n| task(s, n).weight = 0), [&[4], &[4], &[4]]),
        (|s| (1..=4).for_each(|n| task(s, n).weight = 0), [&[], &[], &[]]),
        (|s| task(s, 1).v6 = None, [&[1], &[1], &[2, 3]]),
        (
            |s| s.silent = [(backend(1, 1).0, [port("80")].into())].into(),
            [&[2, 3], &[1], &[2, 3]],
        ),
    ];
    for lb in Lb::ALL {
        let mut maps = small();
        for (case, (change, expected)) in cases.iter().enumerate() {
            let mut wanted = nothing();
            change(wanted.services.entry(7).or_insert(zoned(lb)));
            let steps = settle(&wanted, &mut maps).steps;
            assert!(
                !steps.iter().any(|step| matches!(step, MapStep::Purge { .. })),
                "{lb} {case}"
            );
            for ((vip, port, proto), tasks) in KEYS.into_iter().zip(expected) {
                let tasks = BTreeSet::from_iter(tasks.iter().copied());
                assert_eq!(ipvs_leads_to(&wanted, vip, port), tasks, "{lb} {case} {vip} {port}");
                assert_eq!(
                    leads_to(&maps, &key(vip, 4096, port, proto)),
                    Some(tasks),
                    "{lb} {case} {vip} {port}"
                );
            }
            let published = leads_to(&maps, &key("198.18.0.1", 0, 80, 6)).unwrap();
            assert_eq!(Vec::from_iter(published), expected[0], "{lb} {case}");
            for n in 1..=4 {
                let weight = OptionKey::weight(7, 4096, ebpf_abi::mac(backend(n, n).1.mac.0));
                assert_eq!(
                    maps.options.contains_key(&weight),
                    expected.concat().contains(&n),
                    "{lb} {case}: sticky to {n}"
                );
            }
        }
    }
}

#[test]
fn suspected_tasks_get_new_flows_only_where_no_other_takes_them() {
    fn suspect(service: &mut MeshService, tasks: &[u8]) {
        tasks.iter().for_each(|n| task(service, *n).is_suspected = true);
    }
    fn only_task_1_listens(service: &mut MeshService) {
        service.silent = (2..=4).map(|n| (backend(n, n).0, [port("80")].into())).collect();
    }
    // The suspects, a further change, and the tasks that get new flows without and with the preference.
    type Case = (&'static [u8], fn(&mut MeshService), [&'static [u8]; 2]);
    let cases: [Case; 5] = [
        (&[1], |_| {}, [&[2, 3, 4], &[1]]),
        (&[2], |s| task(s, 1).weight = 0, [&[3, 4], &[3]]),
        (&[1, 2, 3, 4], |_| {}, [&[1, 2, 3, 4], &[1]]),
        (&[1], only_task_1_listens, [&[1], &[1]]),
        (
            &[1, 2, 3],
            |s| task(s, 4).state = BackendState::Draining,
            [&[1, 2, 3], &[1]],
        ),
    ];
    for (case, (suspects, change, expected)) in cases.into_iter().enumerate() {
        for (prefers_near, expected) in [false, true].into_iter().zip(expected) {
            let mut wanted = nothing();
            let service = wanted.services.entry(7).or_insert(zoned(Lb::Maglev));
            service.traffic.sticky = None;
            if !prefers_near {
                service.distances = Default::default();
            }
            change(service);
            let mut maps = small();
            settle(&wanted, &mut maps);

            suspect(wanted.services.get_mut(&7).unwrap(), suspects);
            let expected = BTreeSet::from_iter(expected.iter().copied());
            assert_eq!(ipvs_leads_to(&wanted, "10.77.0.2", 80), expected, "{case}");

            // On eBPF the programs skip the suspects of a row, so no row changes.
            let steps = settle(&wanted, &mut maps).steps;
            let writes_only_cells = steps.iter().all(|step| matches!(step, MapStep::Backend { .. }));
            assert!(writes_only_cells, "{case}: {steps:?}");
            let mut row = leads_to(&maps, &key("10.77.0.2", 4096, 80, 6)).unwrap();
            if row.iter().any(|n| !suspects.contains(n)) {
                row.retain(|n| !suspects.contains(n));
            }
            assert_eq!(row, expected, "{case}");
        }
    }
}
