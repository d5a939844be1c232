//! The host shuts down.

use super::*;

/// A task that must run once.
fn job() -> Task {
    let (mut t, mut order) = (running(1), order(1));
    order.task.restart.condition = Condition::None;
    play(&mut t, &[(3, wanted(order), &[])]);
    t
}

#[test]
fn an_end_by_the_stop_signal_is_neither_a_completion_nor_a_failure() {
    for end in [well(), bad("killed by SIGTERM")] {
        let mut t = job();
        play(
            &mut t,
            &[
                (6, TaskEvent::HostStops, &["Running: draining", "drain"]),
                (7, TaskEvent::Drained, &["term"]),
                (8, end, &[]),
                (9, TaskEvent::NoProcessLeft, &["detach"]),
            ],
        );
        assert!(!t.is_ready_for_shutdown());
        play(&mut t, &[(10, TaskEvent::Detached, &["Shutdown", "forget"])]);
        assert!(t.is_ready_for_shutdown());
    }
}

#[test]
fn an_end_before_the_stop_signal_counts() {
    play(
        &mut job(),
        &[
            (6, TaskEvent::HostStops, &["Running: draining", "drain"]),
            (7, well(), &["Complete"]),
            (8, TaskEvent::NoProcessLeft, &["detach"]),
            (9, TaskEvent::Detached, &["forget"]),
        ],
    );
    play(
        &mut job(),
        &[
            (6, bad("exit status 3"), &["kill"]),
            (7, TaskEvent::HostStops, &[]),
            (
                8,
                TaskEvent::NoProcessLeft,
                &["Failed: exit status 3, not restarted", "detach"],
            ),
        ],
    );
}

#[test]
fn a_completed_task_keeps_its_record() {
    let mut t = job();
    for event in [well(), TaskEvent::NoProcessLeft, TaskEvent::Detached] {
        t.handle(ms(5), event);
    }
    play(&mut t, &[(6, TaskEvent::HostStops, &[])]);
    assert!(t.is_ready_for_shutdown());
}
