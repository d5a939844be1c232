//! Tests that an incrementally updated table equals a rebuilt one.

use std::collections::BTreeSet;

use model::Name;
use proptest::prelude::*;

use super::*;

/// A service: its networks, whether it has VIPs, a port, and its endpoints.
type Plan = (Vec<u32>, bool, bool, Vec<EndpointRow>);

fn any_row(of: usize) -> impl Strategy<Value = EndpointRow> {
    use EndpointState::{Draining, Ready, Starting};
    let state = prop::sample::select(vec![Ready, Ready, Draining, Starting]);
    let net = prop::sample::select(vec![APP, DB, SECRET]);
    // Few addresses, so that many claim the same one, VIPs among them.
    (net, prop::option::of(1u32..4), 0u8..6, state).prop_map(move |(net, slot, host, state)| {
        let mut row = endpoint(net, &format!("s{of}"), slot, host, state);
        row.v4 = Some(std::net::Ipv4Addr::new(10, 77, 0, host));
        row
    })
}

fn any_plan(of: usize) -> impl Strategy<Value = Option<Plan>> {
    let networks = prop::sample::subsequence(vec![APP, DB, SECRET], 0..=3);
    let rows = prop::collection::vec(any_row(of), 0..5);
    prop::option::weighted(0.8, (networks, any::<bool>(), any::<bool>(), rows))
}

fn any_world() -> impl Strategy<Value = Vec<Option<Plan>>> {
    (any_plan(0), any_plan(1), any_plan(2), any_plan(3)).prop_map(|(a, b, c, d)| vec![a, b, c, d])
}

fn name(of: usize) -> Name {
    format!("s{of}").parse().unwrap()
}

fn intent_of(world: &[Option<Plan>]) -> Intent {
    let mut out = intent();
    out.services.clear();
    for (of, plan) in world.iter().enumerate() {
        let Some((networks, vip, port, _)) = plan else { continue };
        let at = format!("10.77.0.{}", of + 1);
        let called = |n: &u32| ["app", "db", "secret"][(n - APP) as usize];
        let vips: Vec<_> = networks.iter().map(|n| (called(n), at.as_str(), None)).collect();
        let mut service = service(of as u32 + 1, &vips, if *port { &["80"] } else { &[] });
        if !vip {
            service.vips.clear();
        }
        out.services.insert(name(of), service);
    }
    out
}

proptest! {
    #[test]
    fn a_table_that_follows_is_one_that_is_made_anew(worlds in prop::collection::vec(any_world(), 2..5)) {
        let rows = |world: &[Option<Plan>]| -> Vec<EndpointRow> {
            world.iter().flatten().flat_map(|p| p.3.iter().cloned()).collect()
        };
        let mut table = NameTable::new(&intent_of(&worlds[0]), &rows(&worlds[0]));
        for pair in worlds.windows(2) {
            let [before, now] = pair else { unreachable!() };
            let differ = (0..4).filter(|of| before[*of] != now[*of]);
            let differ: BTreeSet<Name> = differ.map(name).collect();
            table.update_services(&intent_of(now), &differ, &rows(now));
            prop_assert_eq!(&table, &NameTable::new(&intent_of(now), &rows(now)));
        }
    }
}
