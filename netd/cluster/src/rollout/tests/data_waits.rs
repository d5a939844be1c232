//! Updates of tasks that wait for data.

use super::*;

fn task(state: TaskState, awaits_data: bool, generation: u64) -> ObservedTask {
    ObservedTask {
        state,
        generation,
        ready: false,
        fit: false,
        restarts: 0,
        process: None,
        declined: false,
        check_undecided: false,
        is_pulling: false,
        awaits_data,
        over: false,
        message: String::new(),
    }
}

#[test]
fn all_tasks_that_wait_for_data_are_updated_in_one_batch() {
    for (order, state, awaits_data, is_moving, batch_size) in [
        (Order::StopFirst, TaskState::Preparing, true, false, 3),
        (Order::StartFirst, TaskState::Preparing, true, false, 3),
        (Order::StopFirst, TaskState::Preparing, false, false, 1),
        // These may still serve: the task of a held update, and that on a slot's old node.
        (Order::StopFirst, TaskState::Running, true, false, 1),
        (Order::StopFirst, TaskState::Preparing, true, true, 1),
    ] {
        let [old, new] = ["a", "b"].map(|command| with(command, 3, rules(1, order, FailureAction::Pause)));
        let mut world = World::new(3, old);
        let generation = world.service().generation;
        world.replace(new);
        let mut service = world.service();
        service.spec.move_order = Some(Order::StopFirst);

        let mut slots = Vec::new();
        for slot in 1..=3 {
            let placed = SlotNode {
                slot,
                node: NodeId(1),
                leaving: false,
                alive: true,
                seen: Some(task(state, awaits_data, generation)),
            };
            if is_moving {
                slots.push(SlotNode {
                    node: NodeId(2),
                    leaving: true,
                    seen: Some(task(TaskState::Running, false, generation)),
                    ..placed.clone()
                });
            }
            slots.push(placed);
        }

        let mut rollouts = Rollouts {
            differs_by_slot: true,
            ..Rollouts::default()
        };
        let step = rollouts.step(Duration::ZERO, &world.name(), &service, &slots);
        assert!(
            matches!(&step.commands[..], [Command::Advance { slots, .. }] if slots.len() == batch_size),
            "{order:?}, {state:?}, {awaits_data}, {is_moving}: {step:?}"
        );
    }
}
