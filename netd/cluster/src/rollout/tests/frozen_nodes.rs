//! Updates and moves beside a node whose netd is stopped.

use model::{api::NodeHealth, spec::Mode};
use netd_gossip::facts::Facts;

use super::*;

#[test]
fn an_update_that_keeps_serving_tasks_replaces_only_failing_ones() {
    for (mode, order, differs_by_slot) in [
        (Mode::Replicated, Order::StopFirst, false),
        (Mode::Replicated, Order::StartFirst, false),
        (Mode::Replicated, Order::StartFirst, true),
        (Mode::Global, Order::StopFirst, false),
        (Mode::Global, Order::StartFirst, false),
    ] {
        for (old_command, replaced) in [("a", 0), ("broken", 3)] {
            let case = format!("{mode:?} {order:?} {differs_by_slot} {old_command}");
            let [old, new] = [old_command, "b"].map(|command| ServiceSpec {
                mode,
                ..with(command, 3, rules(1, order, FailureAction::Pause))
            });
            let mut world = World::new(3, old);
            world.differs_by_slot = differs_by_slot;
            world.run(5_000);
            let serving = world.tasks_of(old_command);

            // The wait outlasts every deadline of a task.
            world.keeps_serving_tasks = true;
            world.replace(new);
            world.run(120_000);
            assert_eq!(world.tasks_of(old_command), serving, "{case}");
            assert_eq!(world.running("b"), replaced, "{case}");

            world.keeps_serving_tasks = false;
            world.finish(60_000);
            assert_eq!(rollout(&world).state, RolloutState::Completed, "{case}");
            assert_eq!(world.running("b"), 3, "{case}");
        }
    }
}

#[test]
fn a_drain_that_keeps_serving_tasks_moves_only_failing_ones() {
    for order in [Order::StopFirst, Order::StartFirst] {
        for (command, kept) in [("a", 2), ("broken", 0)] {
            let case = format!("{order:?} {command}");
            let spec = ServiceSpec {
                move_order: Some(order),
                ..with(command, 6, rules(1, order, FailureAction::Pause))
            };
            let mut world = World::new(3, spec);
            world.run(5_000);
            let tasks_on_drained = |world: &World| world.intent().tasks_on(NodeId(1)).count();

            world.keeps_serving_tasks = true;
            world.drain(1);
            assert!(holds_back(&world, &world.service(), NodeHealth::DaemonDown, false));
            world.run(180_000);
            assert_eq!(tasks_on_drained(&world), kept, "{case}");

            world.keeps_serving_tasks = false;
            world.finish(60_000);
            assert_eq!(tasks_on_drained(&world), 0, "{case}");
            assert!(!holds_back(&world, &world.service(), NodeHealth::DaemonDown, false));
        }
    }
}

#[test]
fn undoing_an_update_waits_for_a_frozen_node_only_if_its_task_was_replaced() {
    // (node 2 freezes before the update, the update is held, a rollback undoes it, that ends)
    for case @ (freezes_first, is_held, by_rollback, ends) in [
        (true, true, true, true),
        (true, true, false, true),
        (true, false, true, true),
        (false, false, true, false),
        (false, false, false, false),
    ] {
        let [old, new] = ["a", "b"].map(|command| with(command, 3, rules(1, Order::StopFirst, FailureAction::Pause)));
        let mut world = World::new(3, old.clone());
        world.run(5_000);
        if freezes_first {
            world.freeze(2);
        }
        world.keeps_serving_tasks = is_held;
        world.replace(new);
        world.run(60_000);

        world.freeze(2);
        world.keeps_serving_tasks = false;
        if by_rollback {
            world.command(Command::Rollback { name: world.name() });
        } else {
            world.replace(old);
        }
        world.run(60_000);
        assert_eq!(!rollout(&world).is_open(), ends, "{case:?}");
        assert_eq!(world.running("a") == 3, ends, "{case:?}");
    }
}

/// A service whose update has just begun.
fn updating_service() -> (World, Service) {
    updating_service_with(|spec| spec.replicas = 3)
}

fn updating_service_with(edit: fn(&mut ServiceSpec)) -> (World, Service) {
    let [mut old, mut new] = ["a", "b"].map(spec);
    edit(&mut old);
    edit(&mut new);
    let mut world = World::new(3, old);
    world.replace(new);

    let service = world.service();
    (world, service)
}

/// Whether the update holds back for node 2.
fn holds_back(world: &World, service: &Service, health: NodeHealth, has_stream: bool) -> bool {
    let mut facts = Facts::default();
    facts.health.insert(NodeId(2), health);
    let is_connected = |node| node != NodeId(2) || has_stream;
    find_frozen_node(&world.intent(), &facts, &world.name(), service, is_connected).is_some()
}

#[test]
fn an_update_holds_back_for_a_node_without_tasks_only_if_the_service_is_published() {
    let (world, service) = updating_service_with(|_| {});
    assert!(!holds_back(&world, &service, NodeHealth::DaemonDown, false));

    let (world, service) = updating_service_with(|spec| spec.publish = vec!["8080:80".parse().unwrap()]);
    assert!(holds_back(&world, &service, NodeHealth::DaemonDown, false));
    assert!(!holds_back(&world, &service, NodeHealth::Down, false));
}

#[test]
fn an_update_holds_back_only_for_a_living_node() {
    let (mut world, service) = updating_service();
    for (health, has_stream, expected) in [
        (NodeHealth::DaemonDown, false, true),
        (NodeHealth::Ready, false, true),
        (NodeHealth::Ready, true, false),
        (NodeHealth::Down, false, false),
    ] {
        let holds = holds_back(&world, &service, health, has_stream);
        assert_eq!(holds, expected, "{health:?} {has_stream}");
    }

    world.drain(2);
    assert!(!holds_back(&world, &service, NodeHealth::DaemonDown, false));
}

#[test]
fn a_rollback_and_a_change_of_networks_do_not_hold_back() {
    let (world, service) = updating_service();
    let mut rolled_back = service.clone();
    rolled_back.rollout.as_mut().unwrap().state = RolloutState::RollbackStarted;
    let mut moved = service;
    moved.spec.networks = vec!["other".parse().unwrap()];

    for service in [rolled_back, moved] {
        assert!(!holds_back(&world, &service, NodeHealth::DaemonDown, false));
    }
}
