//! Slots that change their node.

use super::*;
use crate::moves;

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
        let slot_nodes = [(1, Some(observed(state))), (2, None)].map(|(node, seen)| SlotNode {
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

fn stop_first(command: &str, replicas: u32, parallelism: u32) -> ServiceSpec {
    ServiceSpec {
        move_order: Some(Order::StopFirst),
        ..with(
            command,
            replicas,
            rules(parallelism, Order::StopFirst, FailureAction::Pause),
        )
    }
}

/// Two nodes after the maintenance of the second, which has no task.
fn after_maintenance(spec: ServiceSpec) -> World {
    let mut world = World::new(2, spec);
    world.run(5_000);
    world.drain(2);
    world.finish(60_000);
    world.activate(2);
    world.fewest = u32::MAX;
    world
}

#[test]
fn a_drain_and_a_rebalance_stop_one_batch_at_a_time() {
    for (parallelism, fewest) in [(1, 5), (2, 4), (0, 3)] {
        let mut world = after_maintenance(stop_first("a", 6, parallelism));
        world.command(Command::Rebalance {
            service: world.name(),
            budget: 10,
        });
        world.finish(60_000);
        assert_eq!((world.spread(), world.fewest), (vec![3, 3], fewest), "{parallelism}");

        world.fewest = u32::MAX;
        world.drain(1);
        world.run(500);
        world.forget();
        world.finish(60_000);
        assert_eq!((world.spread(), world.fewest), (vec![0, 6], fewest), "{parallelism}");
    }
}

#[test]
fn a_successor_that_is_never_ready_only_delays_a_drain() {
    let mut world = World::new(2, stop_first("portless", 4, 1));
    world.run(5_000);
    world.drain(2);
    world.run(60_000);
    assert_eq!(world.intent().tasks_on(NodeId(2)).count(), 1);
    world.run(60_000);
    assert_eq!(world.spread(), [4, 0]);
}

#[test]
fn an_update_spreads_the_tasks_again_and_keeps_its_order() {
    for (order, least, most) in [(Order::StopFirst, 3, 4), (Order::StartFirst, 4, 5)] {
        let [old, new] = ["a", "b"].map(|command| with(command, 4, rules(1, order, FailureAction::Pause)));
        let mut world = after_maintenance(old);
        world.least = least;
        world.replace(new);
        for _ in 0..400 {
            world.run(50);
            assert!(world.slot_nodes() <= most, "{order:?}");
        }
        assert_eq!((world.spread(), world.running("b")), (vec![2, 2], 4), "{order:?}");
    }
}

#[test]
fn an_update_leaves_a_paused_node_if_another_has_room() {
    for (paused, spread) in [(&[2][..], [4, 0]), (&[1, 2], [2, 2])] {
        let mut world = World::new(2, stop_first("a", 4, 2));
        world.run(5_000);
        for node in paused {
            world.command(Command::UpdateNode {
                node: NodeId(*node),
                update: model::intent::Availability::Pause.into(),
            });
        }
        world.replace(stop_first("b", 4, 2));
        world.finish(60_000);
        assert_eq!(world.spread(), spread);
    }
}

#[test]
fn an_update_moves_no_task_with_files_of_the_user() {
    for (mount, spread) in [
        (r#"{"type":"volume","source":"rows","target":"/d"}"#, [4, 0]),
        (
            r#"{"type":"bind","source":"/srv/site","target":"/d","read_only":true}"#,
            [4, 0],
        ),
        (
            r#"{"type":"bind","source":"/var/run/docker.sock","target":"/d"}"#,
            [2, 2],
        ),
        (r#"{"type":"tmpfs","target":"/d"}"#, [2, 2]),
    ] {
        let [old, new] = ["a", "b"].map(|command| {
            let mut spec = stop_first(command, 4, 1);
            spec.run_mut().image = Some("lab:1".into());
            spec.run_mut().mounts.push(serde_json::from_str(mount).unwrap());
            spec.volumes = Some(model::spec::VolumePolicy::Move);
            spec
        });
        let mut world = after_maintenance(old);
        world.replace(new);
        world.finish(60_000);
        assert_eq!(world.spread(), spread, "{mount}");
    }
}

#[test]
fn an_update_moves_a_task_only_if_it_restarts_it_and_for_a_gain() {
    let mut world = after_maintenance(stop_first("a", 4, 1));
    let mut new_rule = stop_first("a", 4, 1);
    new_rule.placement.constraints.push("node.hostname!=host9".into());
    world.replace(new_rule);
    world.finish(60_000);
    assert_eq!(world.spread(), [4, 0]);

    let mut world = World::new(2, stop_first("a", 1, 1));
    world.drain(1);
    world.finish(60_000);
    world.activate(1);
    world.replace(stop_first("b", 1, 1));
    world.finish(60_000);
    assert_eq!(world.spread(), [0, 1]);
}

#[test]
fn the_deadline_of_an_update_begins_after_the_pull() {
    let mut world = World::new(1, spec("a"));
    world.replace(spec("b"));
    world.run(50);
    let service = world.service();

    let mut leader = Rollouts::default();
    let mut ends_at = |seconds, is_pulling| {
        let slot = SlotNode {
            slot: 1,
            node: NodeId(1),
            leaving: false,
            alive: true,
            seen: Some(ObservedTask {
                generation: service.generation,
                is_pulling,
                ..observed(TaskState::Starting)
            }),
        };
        let step = leader.step(Duration::from_secs(seconds), &world.name(), &service, &[slot]);
        !step.commands.is_empty()
    };
    let ends = [(0, true), (90, true), (100, false), (171, false)].map(|(at, is_pulling)| ends_at(at, is_pulling));
    assert_eq!(ends, [false, false, false, true]);
}

#[test]
fn tasks_that_wait_for_their_move_do_not_fail_an_update() {
    let [old, mut new] = ["a", "b"].map(|command| stop_first(command, 150, 0));
    new.update.monitor_ms = 600_000;
    let mut world = World::new(2, old);
    world.run(2_000);
    world.replace(new.clone());
    world.run(2_000);

    new.update.parallelism = 1;
    world.replace(new);
    world.drain(2);
    world.run(100_000);
    assert!(moves::has_moves(&world.intent(), &world.name()));
    assert_eq!(rollout(&world).state, RolloutState::Updating);
}

#[test]
fn a_tolerated_failure_of_an_update_does_not_hold_a_drain() {
    let [old, mut new] = ["a", "portless"].map(|command| stop_first(command, 2, 1));
    new.update.failure_action = FailureAction::Continue;
    let mut world = World::new(2, old);
    world.run(5_000);
    world.replace(new);
    world.run(100_000);

    world.drain(2);
    world.run(300_000);
    assert_eq!(world.spread(), [2, 0]);
    assert_eq!(rollout(&world).state, RolloutState::Completed);
}
