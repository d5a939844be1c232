//! Updates that fail, pause or go back.

use super::*;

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
