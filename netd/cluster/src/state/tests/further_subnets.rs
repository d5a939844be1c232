use model::fields::{NetworkFields, ObjectPatch, Patch};

use super::*;

fn further(network: &str, subnets: &str) -> ObjectPatch {
    let mut fields = NetworkFields::default();
    fields.further_subnets = subnets.split(' ').map(|text| text.parse().unwrap()).collect();
    ObjectPatch::Network(name(network), Patch::between(&NetworkFields::default(), &fields))
}

fn set(network: &str, subnets: &str) -> Command {
    Command::SetFields {
        patch: further(network, subnets),
        command: None,
    }
}

#[test]
fn a_full_network_gives_blocks_of_its_new_subnet_also_after_a_snapshot() {
    let mut log = Log::new(0);
    log.ok(network("app", subnet("10.9.0.0/24")));
    let vni = log.state.intent.networks[&name("app")].vni;
    let assign = || Command::AssignBlock { node: NodeId(1), vni };
    for _ in 1..16 {
        log.ok(assign());
    }
    log.no(assign());
    let mut of_worker = Intent::clone(&log.state.intent);
    assert_eq!(set("app", "10.8.0.0/28").requirement().unwrap().release, Release(0, 3));
    assert_eq!(log.ok(set("app", "10.8.0.0/28")), Applied::Done);
    assert_eq!(log.ok(set("app", "10.8.0.0/28")), Applied::Unchanged);

    let delta = serde_json::to_string(&of_worker.delta_to(&log.state.intent)).unwrap();
    assert!(of_worker.apply(serde_json::from_str(&delta).unwrap()));
    assert_eq!(of_worker, *log.state.intent);
    assert_eq!(State::decode(&log.state.encode().unwrap()).unwrap(), log.state);
    assert_eq!(log.ok(assign()), Applied::Block(16));
    log.no(assign());
}

#[test]
fn refusals_name_the_subnet_and_its_holder() {
    let mut log = Log::new(0);
    let create = |net, first, others| network(net, subnet(first)).with_fields(further(net, others));
    log.ok(create("app", "10.9.0.0/24", "10.64.128.0/24"));
    // The pool's next subnet would contain that one. `check` finds an overlap.
    log.ok(network("pooled", Default::default()));
    let many: Vec<String> = (0..33).map(|n| format!("10.5.{n}.0/24")).collect();
    for (command, text) in [
        (network("new", subnet("10.64.128.0/23")), "app (10.64.128.0/24)"),
        (create("new", "10.7.0.0/24", "10.7.0.0/25"), "new (10.7.0.0/24)"),
        (create("new", "10.7.0.0/24", "fd07::/64"), "follows no subnet"),
        (set("default", "10.64.128.8/29"), "app (10.64.128.0/24)"),
        (set("default", "10.7.0.0/24 10.7.0.0/23"), "default (10.7.0.0/24)"),
        (set("default", "10.7.0.1/24"), "host bits"),
        (set("default", "10.7.0.0/30"), "29"),
        (set("default", "127.0.0.0/24"), "reserved"),
        (set("default", "11.0.0.0/8"), "more addresses than a /8"),
        (set("default", "fd07::/64"), "only when it is created"),
        (set("default", &many.join(" ")), "more than 32"),
        (set("app", "10.7.0.0/24"), "changed meanwhile"),
        (set("absent", "10.7.0.0/24"), "no network absent"),
    ] {
        let refusal = log.no(command).to_string();
        assert!(refusal.contains(text), "{text}: {refusal}");
    }
    log.ok(Command::RemoveNetwork { name: name("app") });
    log.ok(set("default", "10.64.128.0/24"));
}
