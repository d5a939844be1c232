//! Table and property tests of rollouts, with the real state machine and simulated runners.

mod world;

use model::{
    ServiceSpec,
    intent::{Rollout, RolloutState},
    spec::{FailureAction, Health, Order, Probe, RollingUpdate},
};
use proptest::prelude::*;

use super::*;
use world::{WRONG, World, spec};

fn rules(parallelism: u32, order: Order, action: FailureAction) -> RollingUpdate {
    RollingUpdate {
        parallelism,
        order,
        failure_action: action,
        monitor_ms: 500,
        ..RollingUpdate::default()
    }
}

fn with(command: &str, replicas: u32, update: RollingUpdate) -> ServiceSpec {
    ServiceSpec {
        replicas,
        update: update.clone(),
        rollback: RollingUpdate {
            failure_action: FailureAction::Pause,
            ..update
        },
        ..spec(command)
    }
}

fn rollout(w: &World) -> Rollout {
    w.service().rollout.clone().expect("a rollout")
}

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
fn a_change_that_fails_stops_at_the_first() {
    for order in [Order::StopFirst, Order::StartFirst] {
        let mut w = World::new(3, with("a", 6, rules(1, order, FailureAction::Pause)));
        w.run(5_000);
        w.replace(with("broken", 6, rules(1, order, FailureAction::Pause)));
        w.least = if order == Order::StartFirst { 6 } else { 5 };
        w.run(30_000);
        let r = rollout(&w);
        assert_eq!(r.state, RolloutState::Paused, "{order:?}");
        assert!(r.message.contains("1 of 6 tasks failed: web."), "{}", r.message);
        assert!(r.message.contains("exit status 1"), "{}", r.message);
        // With start-first the canary is a surge slot, so no running task was touched.
        assert_eq!(w.running("a"), w.least);
        // Another change goes on from there.
        w.least = if order == Order::StartFirst { 6 } else { 4 };
        w.replace(with("b", 6, rules(2, order, FailureAction::Pause)));
        w.finish(60_000);
        assert_eq!(rollout(&w).state, RolloutState::Completed);
        assert_eq!((w.running("b"), w.slot_nodes()), (6, 6));
    }
}

#[test]
fn a_paused_change_goes_on_when_it_is_asked_for_again() {
    let rule = |action| rules(3, Order::StopFirst, action);
    let mut w = World::new(3, with("a", 6, rule(FailureAction::Pause)));
    w.run(5_000);
    w.replace(with("broken", 6, rule(FailureAction::Pause)));
    w.run(30_000);
    assert_eq!(rollout(&w).state, RolloutState::Paused);
    w.replace(with("broken", 6, rule(FailureAction::Continue)));
    assert_eq!(rollout(&w).state, RolloutState::Updating);
    w.finish(60_000);
    let r = rollout(&w);
    assert_eq!(r.state, RolloutState::Completed);
    assert!(r.message.contains("6 of 6 tasks failed"), "{}", r.message);
}

#[test]
fn a_change_that_fails_goes_back_by_itself() {
    for order in [Order::StopFirst, Order::StartFirst] {
        let mut w = World::new(3, with("a", 6, rules(2, order, FailureAction::Pause)));
        w.run(5_000);
        let (before, tasks) = (w.service().generation, w.tasks_of("a"));
        w.replace(with("broken", 6, rules(2, order, FailureAction::Rollback)));
        w.least = if order == Order::StartFirst { 6 } else { 4 };
        w.finish(60_000);
        let r = rollout(&w);
        assert_eq!(r.state, RolloutState::RollbackCompleted, "{order:?}");
        assert!(r.message.contains("exit status 1"), "why is still told: {}", r.message);
        let s = w.service();
        assert_eq!((s.spec.command[0].as_str(), s.generation), ("a", before));
        assert_eq!((s.previous.clone(), w.running("a"), w.slot_nodes()), (None, 6, 6));
        // Tasks that the change had not reached were not touched.
        let kept = w.tasks_of("a").intersection(&tasks).count();
        assert_eq!(kept, if order == Order::StartFirst { 6 } else { 4 });
    }
}

/// The default rules, with another action.
fn usual(action: FailureAction) -> RollingUpdate {
    RollingUpdate {
        failure_action: action,
        ..RollingUpdate::default()
    }
}

#[test]
fn a_task_that_dies_after_a_while_is_a_failure_as_long_as_the_change_is_not_over() {
    // Ready for two seconds each time: the default notices it at the first task.
    let mut w = World::new(3, with("a", 3, usual(FailureAction::Rollback)));
    w.run(5_000);
    w.replace(with("later", 3, usual(FailureAction::Rollback)));
    w.least = 2;
    w.finish(60_000);
    let r = rollout(&w);
    assert_eq!(r.state, RolloutState::RollbackCompleted);
    assert!(r.message.contains("1 of 3 tasks failed: web."), "{}", r.message);
    assert_eq!(w.running("a"), 3);

    // Watched for half a second each: the first one fails while others are replaced.
    let rule = rules(1, Order::StopFirst, FailureAction::Pause);
    let mut w = World::new(3, with("a", 6, rule.clone()));
    w.run(5_000);
    w.replace(with("later", 6, rule));
    w.run(30_000);
    assert_eq!(rollout(&w).state, RolloutState::Paused);
    assert!(w.running("a") >= 2, "it did not go on");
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
fn a_new_change_begins_with_a_clean_record() {
    let rule = rules(1, Order::StopFirst, FailureAction::Pause);
    let mut w = World::new(3, with("a", 3, rule.clone()));
    w.run(5_000);
    w.replace(with("broken", 3, rule.clone()));
    w.run(30_000);
    assert_eq!(rollout(&w).state, RolloutState::Paused);
    // The failed task awaits its restart. Resuming must not count its earlier failure.
    w.replace(ServiceSpec {
        drain_timeout_ms: 1,
        ..with("broken", 3, rule)
    });
    w.healed = true;
    w.finish(60_000);
    assert_eq!(rollout(&w).state, RolloutState::Completed);
    assert_eq!(rollout(&w).message, "");
}

fn checked(command: &str, replicas: u32, probe: Option<Probe>, update: RollingUpdate) -> ServiceSpec {
    ServiceSpec {
        health: probe.map(Health::of),
        ..with(command, replicas, update)
    }
}

#[test]
fn a_health_check_is_changed_in_batches_and_under_running_tasks() {
    for order in [Order::StopFirst, Order::StartFirst] {
        let rule = |action| rules(1, order, action);
        let mut w = World::new(3, with("a", 4, rule(FailureAction::Rollback)));
        w.run(5_000);
        let tasks = w.tasks_of("a");
        w.least = 4;
        let right = Probe::Tcp { port: 80 };
        w.replace(checked("a", 4, Some(right.clone()), rule(FailureAction::Rollback)));
        let took = w.finish(60_000);
        assert_eq!(rollout(&w).state, RolloutState::Completed, "{order:?}");
        assert!(took < 4_000, "those that pass are watched together: {took}");
        assert!(tasks.is_subset(&w.tasks_of("a")), "nobody is restarted");

        // A check that no task passes is rolled back, without taking any task out of service.
        w.replace(checked("a", 4, Some(WRONG), rule(FailureAction::Rollback)));
        w.finish(60_000);
        let r = rollout(&w);
        assert_eq!(r.state, RolloutState::RollbackCompleted, "{order:?}");
        assert!(r.message.contains("new health check fails: refused"), "{}", r.message);
        assert_eq!(w.service().spec.health, Some(Health::of(right)));
        assert_eq!(tasks, w.tasks_of("a"));

        // Paused, and repaired by a person.
        w.replace(checked("a", 4, Some(WRONG), rule(FailureAction::Pause)));
        w.run(30_000);
        assert_eq!(rollout(&w).state, RolloutState::Paused, "{order:?}");
        w.replace(checked("a", 4, None, rule(FailureAction::Pause)));
        w.finish(60_000);
        assert_eq!(rollout(&w).state, RolloutState::Completed, "{order:?}");
        assert_eq!(tasks, w.tasks_of("a"));
    }
}

#[test]
fn some_failures_may_be_allowed() {
    let rule = RollingUpdate {
        max_failure_permille: 200,
        ..rules(1, Order::StopFirst, FailureAction::Pause)
    };
    let mut w = World::new(3, with("a", 6, rule.clone()));
    w.run(5_000);
    // One of six is 167 thousandths.
    w.cursed = Some(3);
    w.replace(with("b", 6, rule));
    w.finish(60_000);
    let r = rollout(&w);
    assert_eq!(r.state, RolloutState::Completed);
    assert!(r.message.contains("1 of 6 tasks failed: web.3"), "{}", r.message);
}

#[test]
fn a_person_goes_back_half_way() {
    let rule = rules(1, Order::StopFirst, FailureAction::Pause);
    let mut w = World::new(3, with("a", 6, rule.clone()));
    w.run(5_000);
    w.replace(with("b", 6, rule));
    while w.running("b") < 3 {
        w.run(50);
    }
    let untouched = w.tasks_of("a");
    w.command(Command::Rollback { name: w.name() });
    assert_eq!(rollout(&w).state, RolloutState::RollbackStarted);
    w.finish(60_000);
    assert_eq!(rollout(&w).state, RolloutState::RollbackCompleted);
    assert_eq!((w.running("a"), w.slot_nodes()), (6, 6));
    assert!(untouched.is_subset(&w.tasks_of("a")), "they run what is asked for");
    // A second rollback undoes the first.
    w.command(Command::Rollback { name: w.name() });
    w.finish(60_000);
    assert_eq!(w.running("b"), 6);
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
    for (state, always_start_first, released) in [
        (Running, false, false),
        (Shutdown, false, true),
        (Shutdown, true, false),
        (Complete, false, false),
    ] {
        let task = ObservedTask {
            state,
            generation: 0,
            ready: false,
            fit: false,
            restarts: 0,
            process: None,
            declined: false,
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
        let mut leader = Rollouts {
            always_start_first,
            ..Rollouts::default()
        };
        let step = leader.step(Duration::ZERO, &"web".parse().unwrap(), &service, &slot_nodes);
        assert_eq!(!step.commands.is_empty(), released, "{state:?} {always_start_first}");
    }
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

/// An event during a rollout.
#[derive(Debug, Clone)]
enum Event {
    Update(char),
    Scale(u32),
    Rollback,
    Drain(u64),
    Activate(u64),
    Die(u64),
    Return(u64),
    NewLeader,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        prop::char::range('b', 'e').prop_map(Event::Update),
        (0..8u32).prop_map(Event::Scale),
        Just(Event::Rollback),
        (1..=4u64).prop_map(Event::Drain),
        (1..=4u64).prop_map(Event::Activate),
        (1..=4u64).prop_map(Event::Die),
        (1..=4u64).prop_map(Event::Return),
        Just(Event::NewLeader),
    ]
}

fn order() -> impl Strategy<Value = Order> {
    prop_oneof![Just(Order::StopFirst), Just(Order::StartFirst)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    /// Without deaths or scaling, no update, rollback or drain takes more tasks out of service than allowed.
    #[test]
    fn as_many_are_ready_as_was_promised(
        seed in any::<u64>(),
        replicas in 1..8u32,
        differs_by_slot in any::<bool>(),
        parallelism in 1..4u32,
        order in order(),
        events in prop::collection::vec((0..6_000u64, event()), 0..6),
    ) {
        let rule = rules(parallelism, order, FailureAction::Pause);
        let mut w = World::seeded(4, with("a", replicas, rule.clone()), seed);
        w.differs_by_slot = differs_by_slot;
        w.run(5_000);
        w.replace(with("b", replicas, rule.clone()));
        w.least = match order {
            Order::StartFirst => replicas,
            Order::StopFirst => replicas.saturating_sub(parallelism),
        };
        for (wait, e) in events {
            w.run(wait);
            match e {
                Event::Update(c) => w.replace(with(&c.to_string(), replicas, rule.clone())),
                Event::Rollback => w.try_command(Command::Rollback { name: w.name() }),
                Event::Drain(n) if n > 2 => w.drain(n),
                Event::Activate(n) => w.activate(n),
                Event::NewLeader => w.forget(),
                _ => {}
            }
        }
        w.finish(200_000);
        prop_assert_eq!(w.slot_nodes(), replicas);
        let command = w.service().spec.command[0].clone();
        prop_assert_eq!(w.running(&command), replicas);
    }

    /// Every rollout finishes with the last requested spec.
    #[test]
    fn it_ends_whatever_happens(
        seed in any::<u64>(),
        parallelism in 0..4u32,
        differs_by_slot in any::<bool>(),
        order in order(),
        events in prop::collection::vec((0..4_000u64, event()), 0..12),
    ) {
        let rule = rules(parallelism, order, FailureAction::Continue);
        let mut w = World::seeded(4, with("a", 4, rule.clone()), seed);
        w.differs_by_slot = differs_by_slot;
        w.run(5_000);
        for (wait, e) in events {
            w.run(wait);
            match e {
                Event::Update(c) => {
                    let replicas = w.service().spec.replicas;
                    w.replace(with(&c.to_string(), replicas, rule.clone()));
                }
                Event::Scale(n) => w.command(Command::Scale { name: w.name(), replicas: n }),
                Event::Rollback => w.try_command(Command::Rollback { name: w.name() }),
                Event::Drain(n) => w.drain(n),
                Event::Activate(n) => w.activate(n),
                Event::Die(n) if n > 1 => w.die(n),
                Event::Return(n) => w.revive(n),
                _ => w.forget(),
            }
        }
        for n in 1..=4 {
            w.revive(n);
            w.activate(n);
        }
        w.finish(400_000);
        prop_assert_eq!(w.identities().len() as u32, w.slot_nodes());
        let replicas = w.service().spec.replicas;
        prop_assert_eq!(w.slot_nodes(), replicas);
        let command = w.service().spec.command[0].clone();
        prop_assert_eq!(w.running(&command), replicas);
    }
}

#[test]
fn an_update_waits_for_an_optional_port_but_does_not_fail_on_it() {
    for (ports_optional, end) in [(false, RolloutState::Paused), (true, RolloutState::Completed)] {
        let mut w = World::new(1, spec("a"));
        w.run(5_000);
        w.replace(ServiceSpec {
            ports_optional,
            ..spec("portless")
        });
        w.run(60_000);
        assert_eq!(rollout(&w).state, RolloutState::Updating);
        w.run(40_000);
        assert_eq!(rollout(&w).state, end);
    }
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
fn a_task_in_the_start_period_of_its_image_is_not_late() {
    let undecided = model::api::TaskStatus::undecided(0, 3, "exit status 1");
    for (message, late) in [(undecided, false), (String::new(), true)] {
        let task = ObservedTask {
            state: TaskState::Running,
            generation: 1,
            ready: false,
            fit: false,
            restarts: 0,
            process: None,
            declined: false,
            over: false,
            message,
        };
        let slot = SlotNode {
            slot: 1,
            node: NodeId(1),
            leaving: false,
            alive: true,
            seen: Some(task.clone()),
        };
        let mut memory = RolloutMemory::default();
        let verdicts = [0, 300].map(Duration::from_secs).map(|now| {
            let watch = memory.watch(now, &model::intent::Service::default(), &slot, Some(&task), false);
            watch.late(now, Some(&task)).is_some()
        });
        assert_eq!(verdicts, [false, late]);
    }
}
