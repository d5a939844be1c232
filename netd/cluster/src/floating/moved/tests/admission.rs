//! The refusals of `--moved-by`, the service of a run, and what the API shows.

use std::net::IpAddr;

use model::{
    Intent, NodeId, Row, RowBody, RowKey,
    api::NodeHealth,
    floating::{AddressMover, AddressSpec},
    intent::{Availability, Role, Service},
};
use netd_gossip::{facts::Facts, testing::members};
use serde_json::{Value, json};

use crate::{
    floating::{
        Eligibility, Penalties, add_command, add_moved_command, holder,
        moved::{NodePart, Situation, abandoned_runs, run_name, run_spec, situation::RunState},
        remove_command, view,
    },
    state::{Command, moved_addresses},
    view::egress::clients_may_differ,
};

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(203, 0, 113, 7));

/// The manager h1, the worker h2, and the job `mover`.
pub(super) fn cluster() -> (Intent, Facts) {
    let (mut intent, facts) = members(&["192.0.2.1", "192.0.2.2"]);
    intent.fields.cluster.format = Some(model::format::CURRENT);
    intent.nodes.get_mut(&NodeId(1)).unwrap().role = Role::Manager;
    put_service(&mut intent, "mover", json!({"job": {}, "replicas": 0}));
    (intent, facts)
}

fn put_service(intent: &mut Intent, name: &str, mut spec: Value) {
    spec["command"] = json!(["move"]);
    let service = Service {
        spec: serde_json::from_value(spec).unwrap(),
        ..Service::default()
    };
    intent.services.insert(name.parse().unwrap(), service);
}

pub(super) fn mover() -> AddressMover {
    AddressMover::new("mover".parse().unwrap())
}

pub(super) fn apply(intent: &mut Intent, build: impl FnOnce(&Intent) -> Result<Command, model::ApiError>) {
    let Command::SetFields { patch, .. } = build(intent).unwrap() else {
        panic!("the command sets no fields");
    };
    intent.fields.apply(&patch);
}

fn add(intent: &mut Intent) {
    apply(intent, |intent| {
        add_moved_command(intent, ADDRESS, &AddressSpec::default(), &mover())
    });
}

pub(super) fn report_serving(facts: &mut Facts, address: IpAddr, id: u64) {
    let part = NodePart {
        mac: None,
        own: format!("192.0.2.{id}").parse().unwrap(),
        serves: true,
        hands_over: false,
        fault: None,
        penalties: Penalties::default(),
    };
    let row = Row {
        owner: NodeId(id),
        key: RowKey::Address(address),
        version: 2,
        body: RowBody::Address(part.row()),
    };
    facts
        .rows
        .get_mut(&NodeId(id))
        .unwrap()
        .insert(RowKey::Address(address), row.into());
}

#[test]
fn a_mover_that_cannot_work_is_refused() {
    type Change = fn(&mut Intent, &mut AddressMover);
    let cases: [(Change, &str); 9] = [
        (|_, mover| mover.job = "other".parse().unwrap(), "there is no job other"),
        (|_, mover| mover.timeout_ms = 4_999, "5s to 1h"),
        (
            |intent, _| put_service(intent, "mover", json!({"replicas": 0})),
            "must be a replicated job",
        ),
        (
            |intent, _| put_service(intent, "mover", json!({"job": {}})),
            "must have 0 replicas",
        ),
        (
            |intent, _| put_service(intent, "mover", json!({"job": {}, "replicas": 0, "egress": "vpn"})),
            "may have no --egress",
        ),
        (
            |intent, _| put_service(intent, "mover", json!({"job": {}, "replicas": 0, "runner": "mine"})),
            "must be run by netd-run",
        ),
        (
            |intent, _| intent.nodes.get_mut(&NodeId(1)).unwrap().availability = Availability::Drain,
            "no manager may run the job",
        ),
        (
            |intent, _| apply(intent, |intent| add_command(intent, ADDRESS, &AddressSpec::default())),
            "elect its holder on the link",
        ),
        (
            |intent, mover| {
                mover.translated = true;
                put_service(intent, "mail", json!({"egress": "203.0.113.7"}));
            },
            "mail cannot leave from 203.0.113.7",
        ),
    ];
    for (change, words) in cases {
        let (mut intent, _) = cluster();
        let mut mover = mover();
        change(&mut intent, &mut mover);
        let refusal = add_moved_command(&intent, ADDRESS, &AddressSpec::default(), &mover).unwrap_err();
        assert!(refusal.message.contains(words), "{words}: {refusal}");
    }
}

#[test]
fn a_request_without_a_job_keeps_it_and_a_removal_leaves_nothing() {
    let (mut intent, _) = cluster();
    let before = intent.fields.clone();
    add(&mut intent);
    intent
        .fields
        .cluster
        .address_moves
        .entry(ADDRESS)
        .or_default()
        .is_settled = true;

    apply(&mut intent, |intent| {
        add_command(intent, ADDRESS, &AddressSpec::default())
    });
    assert_eq!(intent.fields.cluster.address_movers[&ADDRESS], mover());
    assert!(intent.fields.cluster.address_moves[&ADDRESS].is_settled);
    add(&mut intent);
    assert!(!intent.fields.cluster.address_moves[&ADDRESS].is_settled);

    apply(&mut intent, |intent| remove_command(intent, ADDRESS));
    assert_eq!(intent.fields, before);
}

#[test]
fn a_run_is_bound_to_one_manager_and_knows_the_holder() {
    let (mut intent, mut facts) = cluster();
    add(&mut intent);
    report_serving(&mut facts, ADDRESS, 2);
    let labels = &mut intent.nodes.get_mut(&NodeId(2)).unwrap().labels;
    labels.insert("aws.instance-id".into(), "i-{{1}}".into());

    let spec = run_spec(&intent, &facts, ADDRESS, NodeId(2), NodeId(1)).unwrap();
    let expected = json!({
        "NETD_ADDRESS": "203.0.113.7", "NETD_HOLDER": "h2", "NETD_HOLDER_ADDRESS": "192.0.2.2",
        "NETD_HOLDER_LABEL_AWS_INSTANCE_ID": r#"i-{{"{{"}}1}}"#,
    });
    assert_eq!(json!(spec.env), expected);
    assert_eq!(spec.placement.constraints, ["node.id==n1"]);
    assert!(moved_addresses::check_job(ADDRESS, &run_name(ADDRESS), &spec).is_ok());

    // Only the leader's creation passes, and no later change.
    assert!(moved_addresses::check_service(&intent, &run_name(ADDRESS), &spec).is_ok());
    assert!(moved_addresses::check_service(&intent, &run_name(ADDRESS), &Default::default()).is_err());
    let run = Service {
        spec: spec.clone(),
        ..Service::default()
    };
    intent.services.insert(run_name(ADDRESS), run);
    assert!(moved_addresses::check_service(&intent, &run_name(ADDRESS), &spec).is_err());

    let run_state = |intent: &Intent| {
        let eligibility = Eligibility::new(intent, &AddressSpec::default());
        let situation = Situation::observe(intent, &facts, NodeId(1), ADDRESS, &eligibility).unwrap();
        situation.run.unwrap().state
    };
    assert_eq!(run_state(&intent), RunState::Going);
    intent.nodes.get_mut(&NodeId(1)).unwrap().availability = Availability::Drain;
    assert_eq!(run_state(&intent), RunState::Lost);

    assert_eq!(abandoned_runs(&intent), []);
    apply(&mut intent, |intent| remove_command(intent, ADDRESS));
    assert_eq!(abandoned_runs(&intent), [run_name(ADDRESS)]);
}

#[test]
fn every_address_has_a_name_for_its_runs() {
    for (address, name) in [
        ("203.0.113.7", "netd-move-203-0-113-7"),
        ("2001:db8::", "netd-move-2001-db8-0-0-0-0-0-0"),
        (
            "fdff:ffff:ffff:ffff:ffff:ffff:ffff:ffff",
            "netd-move-fdff-ffff-ffff-ffff-ffff-ffff-ffff-ffff",
        ),
    ] {
        assert_eq!(run_name(address.parse().unwrap()).as_str(), name);
    }
}

#[test]
fn the_holder_is_the_living_node_for_which_the_job_has_succeeded() {
    let (mut intent, mut facts) = cluster();
    add(&mut intent);
    report_serving(&mut facts, ADDRESS, 1);
    report_serving(&mut facts, ADDRESS, 2);
    assert_eq!(holder(&intent, &facts, ADDRESS), None);

    let progress = intent.fields.cluster.address_moves.entry(ADDRESS).or_default();
    progress.holder = Some(NodeId(1));
    progress.chosen = Some(NodeId(2));
    let moving = view(&intent, &facts, ADDRESS).unwrap();
    assert!(moving.is_held_by(NodeId(1)) && moving.standbys().count() == 1);
    assert_eq!((moving.moving_to(), &moving.problem), (Some("h2"), &None));

    facts.health.insert(NodeId(1), NodeHealth::Down);
    assert_eq!(holder(&intent, &facts, ADDRESS), None);
    let problem = view(&intent, &facts, ADDRESS).unwrap().problem.unwrap();
    assert!(
        problem.to_string().contains("the job mover is moving it to h2"),
        "{problem}"
    );
}

#[test]
fn a_new_holder_changes_the_ways_out_although_no_endpoint_has_changed() {
    let (mut intent, before) = cluster();
    add(&mut intent);
    intent.fields.cluster.address_moves.entry(ADDRESS).or_default().holder = Some(NodeId(2));

    let mut now = before.clone();
    report_serving(&mut now, ADDRESS, 1);
    assert!(!clients_may_differ((&intent, &before), (&intent, &now)));
    report_serving(&mut now, ADDRESS, 2);
    assert!(clients_may_differ((&intent, &before), (&intent, &now)));
}
