//! Batches, their order and their timing.

use super::*;

#[test]
fn slots_are_replaced_some_at_a_time() {
    for (parallelism, order, most) in [
        (1, Order::StopFirst, 1),
        (2, Order::StopFirst, 2),
        (0, Order::StopFirst, 6),
        (1, Order::StartFirst, 0),
        (4, Order::StartFirst, 0),
        (0, Order::StartFirst, 0),
    ] {
        let mut w = World::new(3, with("a", 6, rules(parallelism, order, FailureAction::Pause)));
        w.run(5_000);
        w.replace(with("b", 6, rules(parallelism, order, FailureAction::Pause)));
        (w.least, w.fewest) = (6 - most, 6);
        w.finish(60_000);
        assert_eq!(rollout(&w).state, RolloutState::Completed, "{parallelism} {order:?}");
        assert!(rollout(&w).surge.is_empty());
        assert_eq!(w.running("b"), 6, "{parallelism} {order:?}");
        assert_eq!(w.slot_nodes(), 6, "nothing else is left");
        if order == Order::StopFirst {
            assert_eq!(w.fewest, w.least, "as fast as it may: {parallelism}");
        }
    }
}

#[test]
fn stand_ins_keep_every_slot_served_and_add_none() {
    for (command, parallelism, end) in [("b", 1, "b"), ("b", 2, "b"), ("b", 0, "b"), ("broken", 1, "a")] {
        let rule = rules(parallelism, Order::StartFirst, FailureAction::Rollback);
        let mut w = World::new(3, with("a", 3, rule.clone()));
        w.differs_by_slot = true;
        w.run(5_000);
        w.replace(with(command, 3, rule));
        for _ in 0..600 {
            w.run(100);
            assert_eq!(w.identities(), [1, 2, 3].into(), "{command} {parallelism}");
        }
        assert_eq!((w.running(end), w.slot_nodes()), (3, 3));
    }
}

#[test]
fn a_slot_without_room_for_its_stand_in_stops_first() {
    let [old, new] = ["a", "b"].map(|command| {
        let mut spec = with(command, 3, rules(1, Order::StartFirst, FailureAction::Pause));
        spec.placement = serde_json::from_str(r#"{"max_per_node":1}"#).unwrap();
        spec
    });
    let mut w = World::new(3, old);
    w.differs_by_slot = true;
    w.run(5_000);
    w.replace(new);
    w.least = 2;
    w.finish(60_000);
    assert_eq!(w.running("b"), 3);
}

#[test]
fn what_is_changed_around_the_tasks_replaces_none() {
    let rules = rules(1, Order::StopFirst, FailureAction::Pause);
    let mut w = World::new(3, with("a", 3, rules.clone()));
    w.run(5_000);
    let before = w.service().generation;
    w.replace(ServiceSpec {
        drain_timeout_ms: 1,
        ..with("a", 4, rules)
    });
    assert_eq!((w.service().generation, w.service().rollout.clone()), (before, None));
    w.finish(5_000);
    assert_eq!(w.running("a"), 4);
}

#[test]
fn many_tasks_are_not_watched_for_the_whole_time_one_after_the_other() {
    let mut w = World::new(3, with("a", 20, usual(FailureAction::Pause)));
    w.run(5_000);
    w.replace(with("b", 20, usual(FailureAction::Pause)));
    let took = w.finish(200_000);
    assert!((10_000 + 18_000..50_000).contains(&took), "{took}");
}

#[test]
fn another_change_in_the_middle_drags_nobody_to_a_third() {
    for order in [Order::StopFirst, Order::StartFirst] {
        let rule = rules(1, order, FailureAction::Pause);
        let mut w = World::new(3, with("a", 6, rule.clone()));
        w.run(5_000);
        w.replace(with("b", 6, rule.clone()));
        w.least = if order == Order::StartFirst { 6 } else { 5 };
        while w.running("b") < 3 {
            w.run(50);
        }
        w.replace(with("c", 6, rule.clone()));
        assert_eq!(rollout(&w).pending.len(), 2, "what runs a, and what runs b");
        // The rollback target is the proven spec, not the abandoned one.
        assert_eq!(w.service().previous.as_ref().map(|p| p.command[0].as_str()), Some("a"));
        w.finish(90_000);
        assert_eq!((w.running("c"), w.slot_nodes()), (6, 6), "{order:?}");
    }
}

#[test]
fn start_first_without_room_stops_first() {
    // A paused node takes nothing more.
    let rule = rules(2, Order::StartFirst, FailureAction::Pause);
    let mut w = World::new(1, with("a", 4, rule.clone()));
    w.run(5_000);
    w.command(Command::UpdateNode {
        node: NodeId(1),
        update: model::intent::Availability::Pause.into(),
    });
    w.replace(with("b", 4, rule));
    w.least = 2;
    w.finish(60_000);
    assert_eq!(w.running("b"), 4);
}

#[test]
fn a_delay_lies_between_batches() {
    let rule = RollingUpdate {
        delay_ms: 3_000,
        ..rules(2, Order::StopFirst, FailureAction::Pause)
    };
    let mut w = World::new(2, with("a", 4, rule.clone()));
    w.run(5_000);
    w.replace(with("b", 4, rule));
    let took = w.finish(60_000);
    assert!((3_000 + 1_000..9_000).contains(&took), "{took}");
}

#[test]
fn overlapping_monitoring_delays_the_end_but_no_batch() {
    let update = RollingUpdate {
        monitor_ms: 60_000,
        ..RollingUpdate::default()
    };
    for (monitor_overlaps, replaced) in [(false, 1), (true, 3)] {
        let mut w = World::new(1, with("a", 3, update.clone()));
        w.run(5_000);
        w.replace(ServiceSpec {
            monitor_overlaps,
            ..with("b", 3, update.clone())
        });
        w.run(30_000);
        assert_eq!((w.running("b"), rollout(&w).state), (replaced, RolloutState::Updating));
    }
}

#[test]
fn a_global_service_starts_first_whenever_a_second_update_comes() {
    for parallelism in [0, 1] {
        for pause_ms in (0..3000).step_by(100) {
            let global = |command| ServiceSpec {
                mode: model::spec::Mode::Global,
                ..with(command, 0, rules(parallelism, Order::StartFirst, FailureAction::Pause))
            };
            let mut w = World::new(3, global("v1"));
            w.run(5_000);
            (w.least, w.fewest) = (3, 3);
            w.replace(global("v2"));
            w.run(pause_ms);
            w.replace(global("v3"));
            w.finish(60_000);
            assert_eq!(
                (w.fewest, w.running("v3")),
                (3, 3),
                "{parallelism} at once, after {pause_ms} ms"
            );
        }
    }
}
