use serde_json::json;

use super::*;

fn complete(log: &Log, node: u64, slot: u32) -> Command {
    Command::EndJobTasks {
        service: name("job"),
        generation: log.service("job").generation,
        ends: JobEnds {
            completed: [(NodeId(node), [slot].into_iter().collect())].into(),
            ..JobEnds::default()
        },
    }
}

#[test]
fn only_unfinished_slots_move_off_a_dead_or_drained_node() {
    let node = NodeId(2);
    for loss in [
        Command::SetNodeDown { node, down: true },
        Command::UpdateNode {
            node,
            update: Availability::Drain.into(),
        },
        Command::RemoveNode { node },
    ] {
        let mut log = Log::new(1);
        log.ok(service_from(
            "job",
            json!({"replicas": 3, "job": {"max_concurrent": 2}}),
        ));
        assert_eq!(
            log.ok(complete(&log, 2, 1)),
            Applied::Unchanged,
            "the slot is another node's"
        );
        log.ok(complete(&log, 2, 2));
        assert_eq!(log.placed("job"), "n1=[(1, 1)] n2=[(3, 3)]");
        log.ok(loss);
        assert_eq!(log.placed("job"), "n1=[(1, 1), (3, 3)]");
        assert!(log.state.intent.leaving.is_empty());
    }
}

#[test]
fn a_completed_task_frees_its_reservation_and_the_services_after_it() {
    let mut log = Log::new(0);
    let machine = json!({"os": "linux", "arch": "x86_64", "capacity": {"cpu_milli": 1000, "memory": 1000}});
    log.ok(Command::SetMachine {
        node: NodeId(1),
        machine: serde_json::from_value(machine).unwrap(),
    });
    let whole = json!({"reserve": {"cpu_milli": 1000, "memory": 0}});
    log.ok(service_from("job", json!({"job": {}, "placement": whole})));
    log.ok(service_from("large", json!({"placement": whole})));
    log.ok(service_from("next", json!({"placement": {"after": ["job"]}})));
    assert_eq!(["large", "next"].map(|s| log.placed(s)), [""; 2]);
    log.ok(complete(&log, 1, 1));
    assert_eq!(["large", "next"].map(|s| log.placed(s)), ["n1=[(1, 1)]"; 2]);
}

#[test]
fn a_global_job_runs_on_new_nodes_and_after_a_change() {
    let mut log = Log::new(0);
    log.ok(service_from("job", json!({"mode": "global", "job": {}})));
    let end = complete(&log, 1, 1);
    log.ok(end.clone());
    assert_eq!(log.service("job").problem, None);
    log.ok(Command::AddNode(node(2, Role::Worker)));
    assert_eq!(log.placed("job"), "n2=[(2, 2)]");
    log.edit("job", |spec| spec.stop_grace_ms = 1);
    assert_eq!(log.ok(end), Applied::Unchanged, "the report is of the former run");
    assert_eq!(log.placed("job"), "n1=[(1, 1)] n2=[(2, 2)]");
}

#[test]
fn waiting_services_are_planned_again_only_if_an_end_makes_room() {
    let mut log = Log::new(0);
    let mut update = NodeUpdate::from(Availability::Active);
    update.max_tasks = Some(Some(2));
    log.ok(Command::UpdateNode {
        node: NodeId(1),
        update,
    });
    log.ok(service_from(
        "job",
        json!({"replicas": 3, "job": {"max_concurrent": 2}}),
    ));
    log.ok(service_from("web", json!({})));
    let before = log.state.intent.placements[&name("job")].clone();
    log.ok(complete(&log, 1, 1));
    assert!(!log.state.job_made_room(&name("job"), &before));
    assert_eq!(log.placed("web"), "");
    log.ok(complete(&log, 1, 2));
    assert_eq!(log.placed("web"), "n1=[(1, 1)]");
}
