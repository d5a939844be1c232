//! Updates that depend on health checks and ports.

use super::*;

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
fn a_task_in_the_start_period_of_its_image_is_not_late() {
    for (check_undecided, late) in [(true, false), (false, true)] {
        let task = ObservedTask {
            state: TaskState::Running,
            generation: 1,
            ready: false,
            fit: false,
            restarts: 0,
            process: None,
            declined: false,
            check_undecided,
            is_pulling: false,
            awaits_data: false,
            over: false,
            message: String::new(),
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
            watch.describe_timeout(now, Some(&task)).is_some()
        });
        assert_eq!(verdicts, [false, late]);
    }
}
