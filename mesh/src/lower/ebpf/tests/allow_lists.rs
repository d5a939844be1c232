//! Checks who is admitted after each write of an update that changes ports and the allow list.

use ebpf_abi::{
    options::{OptionKey, SVC_ALLOW},
    port_ranges::PortBlock,
};
use model::Proto;
use proptest::{prelude::*, sample::subsequence};

use super::*;
use crate::desired::MeshRange;

const SOURCES: [&str; 5] = [
    "192.0.2.0/24",
    "192.0.2.0/25",
    "192.0.2.128/25",
    "192.0.2.1/32",
    "203.0.113.0/24",
];
const CLIENTS: [[u8; 4]; 5] = [
    [192, 0, 2, 1],
    [192, 0, 2, 2],
    [192, 0, 2, 200],
    [203, 0, 113, 1],
    [198, 51, 100, 1],
];
const PORTS: [u16; 5] = [80, 81, 1000, 1050, 1150];

fn any_version() -> impl Strategy<Value = DesiredMesh> {
    let ports = subsequence(vec!["80", "81,mode=host", "1050"], 0..=3);
    let range = subsequence(vec![(1000, 1099), (1040, 1199), (1100, 1199)], 0..=1);
    (ports, range, subsequence(SOURCES.to_vec(), 0..=2)).prop_map(|(ports, range, sources)| {
        let mut mesh = web(&ports, [backend(1, 1)]);
        let service = mesh.services.get_mut(&7).unwrap();
        service.traffic.allow_from = sources.iter().map(|net| net.parse().unwrap()).collect();
        for (first, last) in range {
            service.ports.retain(|port| !(first..=last).contains(&port.published));
            service.ranges.insert(MeshRange {
                first,
                last,
                proto: Proto::Tcp,
                host: false,
                on: None,
            });
        }
        mesh
    })
}

fn is_specified(mesh: &DesiredMesh, client: [u8; 4], port: u16) -> bool {
    let service = &mesh.services[&7];
    let list = &service.traffic.allow_from;
    let is_published = service.ports.iter().any(|single| single.published == port)
        || service
            .ranges
            .iter()
            .any(|range| (range.first..=range.last).contains(&port));
    is_published && (list.is_empty() || list.iter().any(|net| net.contains(&IpAddr::from(client))))
}

/// Reads the maps as the programs do.
fn is_admitted(maps: &ObservedMaps, client: [u8; 4], port: u16) -> bool {
    let find_option = |key: OptionKey| {
        key.enclosing_prefixes()
            .take(33)
            .find_map(|prefix| maps.options.get(&prefix))
    };

    let mut key = key("198.18.0.1", 0, port, 6);
    if !maps.services.contains_key(&key)
        && let Some(handle) = find_option(OptionKey::port_block(&key.addr, PortBlock::single(6, key.port)))
    {
        key.set_handle(*handle);
    }
    maps.services.get(&key).is_some_and(|entry| {
        entry.flags & SVC_ALLOW == 0
            || find_option(OptionKey::allowed_source(entry.id, false, Addr::v4(client), 0)).is_some()
    })
}

/// Applies `steps`. Wherever the two versions agree, the maps must agree with them after each step.
fn apply_and_compare(maps: &mut ObservedMaps, steps: &[MapStep], old: &DesiredMesh, new: &DesiredMesh) {
    for step in steps {
        maps.apply(step);
        for client in CLIENTS {
            for port in PORTS {
                let allowed = [old, new].map(|version| is_specified(version, client, port));
                assert!(
                    allowed.contains(&is_admitted(maps, client, port)),
                    "{client:?} at {port} after {step:?}"
                );
            }
        }
    }
}

proptest! {
    #[test]
    fn no_write_admits_or_refuses_a_client_against_both_versions(
        old in any_version(),
        new in any_version(),
        crash in any::<prop::sample::Index>(),
    ) {
        let mut maps = small();
        settle(&old, &mut maps);
        let steps = plan(&new, &maps).steps;
        let incremental = AppliedMaps::new(&old, maps.clone()).plan(&old, &new).unwrap();
        apply_and_compare(&mut maps.clone(), &incremental, &old, &new);

        apply_and_compare(&mut maps, &steps[..crash.index(steps.len() + 1)], &old, &new);
        let rest = plan(&new, &maps).steps;
        apply_and_compare(&mut maps, &rest, &old, &new);
        prop_assert!(plan(&new, &maps).is_empty());
    }
}
