use model::{ServiceSpec, intent::SlotSet};
use serde_json::json;

use super::*;

/// Slot 1 runs on node 1. Slot 2 has completed on node 2.
fn seeded() -> Log {
    let mut log = Log::new(1);
    log.ok(service_from(
        "seed",
        json!({"replicas": 2, "restart": {"condition": "none"}}),
    ));
    assert_eq!(
        log.ok(complete(&log, 1, 2)),
        Applied::Unchanged,
        "the slot is another node's"
    );
    log.ok(complete(&log, 2, 2));
    assert_eq!(log.placed("seed"), "n1=[(1, 1)] n2=[(2, 2)]");
    log
}

fn complete(log: &Log, node: u64, slot: u32) -> Command {
    Command::EndTasks {
        service: name("seed"),
        generation: log.service("seed").template(slot).1,
        ends: JobEnds {
            completed: [(NodeId(node), [slot].into_iter().collect())].into(),
            ..JobEnds::default()
        },
    }
}

fn ended(log: &Log) -> Vec<u32> {
    log.state.ended_slots(&name("seed")).iter().collect()
}

fn set(node: u64, availability: Availability) -> Command {
    Command::UpdateNode {
        node: NodeId(node),
        update: availability.into(),
    }
}

#[test]
fn an_ended_slot_never_moves() {
    let node = NodeId(2);
    for loss in [
        Command::SetNodeDown { node, down: true },
        set(2, Availability::Drain),
        Command::RemoveNode { node },
    ] {
        let mut log = seeded();
        log.ok(loss);
        log.ok(Command::AddNode(super::node(3, Role::Worker)));
        log.ok(Command::Rebalance {
            service: name("seed"),
            budget: 9,
        });
        log.state = State::decode(&log.state.encode().unwrap()).unwrap();
        log.edit("seed", |spec| spec.stop_grace_ms = 1);
        assert_eq!((log.placed("seed"), ended(&log)), ("n1=[(1, 1)]".into(), vec![2]));
        assert!(log.state.intent.leaving.is_empty() && log.service("seed").problem.is_none());
        log.edit("seed", |spec| spec.command.push("again".into()));
        assert_eq!(
            (log.placed("seed"), ended(&log)),
            ("n1=[(1, 1)] n3=[(2, 2)]".into(), vec![])
        );
    }
}

#[test]
fn an_end_on_the_old_node_cancels_the_move() {
    let mut log = seeded();
    log.ok(set(1, Availability::Drain));
    log.ok(complete(&log, 1, 1));
    assert_eq!((log.placed("seed"), ended(&log)), ("n2=[(2, 2)]".into(), vec![1, 2]));
    assert!(log.state.intent.leaving.is_empty());
}

#[test]
fn an_update_runs_it_again_on_its_node_or_elsewhere_if_that_is_lost() {
    for (lost, placed) in [(false, "n1=[(1, 1)] n2=[(2, 2)]"), (true, "n1=[(1, 2)]")] {
        let mut log = seeded();
        let late = complete(&log, 2, 2);
        log.edit("seed", |spec| spec.command.push("again".into()));
        assert_eq!(ended(&log), [2]);
        let generation = log.service("seed").generation;
        log.ok(match lost {
            true => set(2, Availability::Drain),
            false => Command::Advance {
                service: name("seed"),
                generation,
                slots: SlotSet::from_iter([2]),
                surge: SlotSet::default(),
            },
        });
        assert_eq!(log.ok(late), Applied::Unchanged, "the report is of the former run");
        assert_eq!((log.placed("seed").as_str(), ended(&log)), (placed, vec![]));
        assert_eq!(log.service("seed").template(2).1, generation);
    }
}

#[test]
fn new_rules_of_placement_do_not_run_it_again_but_a_new_condition_does() {
    let mut log = seeded();
    log.edit("seed", |spec| {
        spec.placement.max_per_node = Some(5);
        spec.env.insert(ServiceSpec::RULES.into(), "1".into());
    });
    assert_eq!(ended(&log), [2]);
    assert!(!log.service("seed").rollout.as_ref().unwrap().is_pending(2));
    log.edit("seed", |spec| spec.restart = Default::default());
    assert_eq!(
        (log.placed("seed"), ended(&log)),
        ("n1=[(1, 1)] n2=[(2, 2)]".into(), vec![])
    );
}

#[test]
fn scaling_down_removes_it_first_and_scaling_up_adds_a_new_one() {
    let mut log = seeded();
    log.ok(scale("seed", 3));
    assert_eq!(ended(&log), [2]);
    log.ok(scale("seed", 2));
    assert!(ended(&log).is_empty() && !log.state.intent.holds(&name("seed"), NodeId(2), 2));
}

#[test]
fn a_global_service_does_not_run_again_on_a_node_that_returns() {
    let mut log = Log::new(1);
    log.ok(service_from(
        "seed",
        json!({"mode": "global", "restart": {"condition": "none"}}),
    ));
    log.ok(complete(&log, 2, 2));
    log.ok(set(2, Availability::Drain));
    log.ok(set(2, Availability::Active));
    assert_eq!(log.placed("seed"), "n1=[(1, 1)]");
}

#[test]
fn an_ended_slot_frees_its_reservation() {
    let mut log = Log::new(0);
    let mut machine = model::intent::Machine::default();
    machine.capacity.cpu_milli = 1000;
    machine.capacity.memory = 1 << 30;
    let node = NodeId(1);
    log.ok(Command::SetMachine { node, machine });
    for service in ["seed", "web"] {
        let fields = json!({"restart": {"condition": "none"}, "placement": {"reserve": {"cpu_milli": 600}}});
        log.ok(service_from(service, fields));
    }
    assert_eq!(log.placed("web"), "");

    log.ok(complete(&log, 1, 1));
    assert_eq!(log.placed("web"), "n1=[(1, 1)]");
}
