//! Slots that leave a drained node.

use super::*;

#[test]
fn a_drained_node_keeps_its_tasks_until_others_are_ready() {
    let rule = rules(1, Order::StopFirst, FailureAction::Pause);
    let mut w = World::new(3, with("a", 6, rule));
    w.run(5_000);
    w.least = 6;
    w.command(Command::UpdateNode {
        node: NodeId(2),
        update: model::intent::Availability::Drain.into(),
    });
    w.run(10_000);
    assert_eq!((w.running("a"), w.slot_nodes()), (6, 6));
    assert!(w.intent().tasks_on(NodeId(2)).next().is_none());
    // With the last nodes drained, the tasks keep running where they are, and the problem is reported.
    for n in [1, 3] {
        w.command(Command::UpdateNode {
            node: NodeId(n),
            update: model::intent::Availability::Drain.into(),
        });
    }
    w.run(10_000);
    assert_eq!(w.running("a"), 6);
    assert!(w.service().problem.is_some());
    // One node is activated and takes the unplaced slots.
    w.command(Command::UpdateNode {
        node: NodeId(2),
        update: model::intent::Availability::Active.into(),
    });
    w.finish(20_000);
    assert_eq!(
        (w.running("a"), w.slot_nodes(), w.service().problem.clone()),
        (6, 6, None)
    );
    assert_eq!(w.intent().tasks_on(NodeId(2)).count(), 6);
}

#[test]
fn a_stop_first_move_is_released_once_its_task_has_stopped_but_not_for_good() {
    use TaskState::{Complete, Running, Shutdown};
    let service = model::intent::Service {
        spec: serde_json::from_str(r#"{"move_order":"stop-first","restart":{"condition":"on-failure"}}"#).unwrap(),
        ..Default::default()
    };
    for (state, released) in [(Running, false), (Shutdown, true), (Complete, false)] {
        let task = ObservedTask {
            state,
            generation: 0,
            ready: false,
            fit: false,
            restarts: 0,
            process: None,
            declined: false,
            check_undecided: false,
            awaits_data: false,
            over: false,
            message: String::new(),
        };
        let slot_nodes = [(1, Some(task)), (2, None)].map(|(node, seen)| SlotNode {
            slot: 1,
            node: NodeId(node),
            leaving: seen.is_some(),
            alive: true,
            seen,
        });
        let mut leader = Rollouts::default();
        let step = leader.step(Duration::ZERO, &"web".parse().unwrap(), &service, &slot_nodes);
        assert_eq!(!step.commands.is_empty(), released, "{state:?}");
    }
}
