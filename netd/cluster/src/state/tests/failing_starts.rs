//! Tasks that keep failing at their start, from the node's report to the next node's assignment.

use std::time::Duration;

use model::{
    EndpointId,
    api::{TaskState, TaskStatus},
};
use serde_json::json;

use super::*;
use crate::{
    assignment::{Slot, build_assignment},
    node_monitor::FailingStarts,
    state::avoided_nodes::AVOID_MS,
};

fn node_of(log: &Log, slot: u32) -> NodeId {
    let mut placed = log.state.intent.placements[&name("web")].iter();
    *placed.find(|(_, slots)| slots.contains(slot)).unwrap().0
}

/// The command that a new leader proposes for a slot that has used three attempts.
fn report_failures(log: &Log, slot: u32, runs_elsewhere: bool) -> Option<Command> {
    let status = TaskStatus {
        generation: log.service("web").generation,
        attempts_of_failing_start: Some(3),
        ..TaskStatus::of(TaskState::Failed)
    };
    let task = (node_of(log, slot), &EndpointId::task(&name("web"), slot));
    FailingStarts::default().handle_report(Duration::ZERO, &log.state.intent, task, &status, || runs_elsewhere)
}

#[test]
fn a_failing_task_moves_once_in_ten_minutes_with_its_attempts() {
    let mut log = Log::new(2);
    log.ok(service("web", 1, &[]));
    log.ok(report_failures(&log, 1, false).unwrap());
    assert_eq!(node_of(&log, 1), NodeId(2));

    let slot = Slot {
        name: &name("web"),
        service: log.service("web"),
        number: 1,
        is_assigned: false,
    };
    let task = build_assignment(NodeId(2), &log.state.intent, &slot, &BTreeMap::new());
    assert_eq!(task.details.earlier_attempts, 3);

    log.time = AVOID_MS - 1;
    log.no(report_failures(&log, 1, false).unwrap());
    log.time = AVOID_MS;
    log.ok(report_failures(&log, 1, false).unwrap());
    assert_ne!(node_of(&log, 1), NodeId(2));
}

#[test]
fn if_all_tasks_fail_only_one_moves() {
    let mut log = Log::new(1);
    log.ok(service("web", 2, &[]));
    for (slot, runs_elsewhere, moves) in [(1, false, true), (2, false, false), (2, true, true)] {
        assert_eq!(report_failures(&log, slot, runs_elsewhere).is_some(), moves, "{slot}");
    }
}

#[test]
fn a_failing_task_with_files_stays() {
    let mut log = Log::new(1);
    let mounts = json!([{"type": "bind", "source": "/srv/site", "target": "/site", "read_only": true}]);
    log.ok(service_from(
        "web",
        json!({"run": {"image": "lab:1", "mounts": mounts}, "volumes": "move"}),
    ));
    assert_eq!(report_failures(&log, 1, true), None);
}

#[test]
fn a_task_returns_if_its_new_node_cannot_start_it() {
    let mut log = Log::new(1);
    log.ok(service("web", 1, &[]));
    log.ok(report_failures(&log, 1, false).unwrap());
    let reject = |node| Command::Avoid {
        service: name("web"),
        node: NodeId(node),
        slots: [1].into_iter().collect(),
    };
    log.ok(reject(2));
    assert_eq!(node_of(&log, 1), NodeId(1));
    log.no(reject(1));
}

#[test]
fn a_failing_task_keeps_its_number_beside_a_free_one() {
    let mut log = Log::new(1);
    log.ok(service("web", 3, &[]));
    let intent = log.state.intent();
    log.ok(scale("web", 2).dropping_unready(&intent, |_| [2, 3].into_iter().collect()));

    let former = node_of(&log, 3);
    log.ok(report_failures(&log, 3, true).unwrap());
    assert_ne!(node_of(&log, 3), former);
}

#[test]
fn a_failing_successor_does_not_stop_the_task_that_serves() {
    let mut log = Log::new(2);
    log.ok(service("web", 1, &[]));
    let node = NodeId(1);
    let update = Availability::Drain.into();
    log.ok(Command::UpdateNode { node, update });
    log.ok(report_failures(&log, 1, false).unwrap());

    let facts = Default::default();
    assert!(!crate::moves::Moves::new(&log.state.intent, &facts).must_stop(&name("web"), node, 1));
}

#[test]
fn an_update_does_not_return_to_the_node_of_the_failures() {
    let mut log = Log::new(1);
    log.ok(service("web", 2, &[]));
    log.ok(report_failures(&log, 2, true).unwrap());
    log.edit("web", |spec| spec.command.push("--new".into()));

    let batch = [1, 2].into_iter().collect();
    assert!(
        log.state
            .choose_nodes(&name("web"), &batch, |_, _| true, |_| true)
            .is_empty()
    );
}
