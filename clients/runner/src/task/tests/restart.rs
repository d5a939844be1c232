//! Tests of restart policies.

use super::*;

fn with_restart(restart: Restart) -> TaskOrder {
    let mut o = order(1);
    o.task.restart = restart;
    o
}

#[test]
fn a_job_that_ended_well_stays_ended() {
    let mut t = running(1);
    let on_failure = Restart {
        condition: Condition::OnFailure,
        ..Restart::default()
    };
    play(
        &mut t,
        &[
            (5, wanted(with_restart(on_failure.clone())), &[]),
            (6, well(), &["kill"]),
            (7, TaskEvent::NoProcessLeft, &["Complete", "done, 0 restarts", "detach"]),
            (8, wanted(with_restart(on_failure.clone())), &[]),
            (9, TaskEvent::Detached, &[]),
            (10, wanted(with_restart(on_failure)), &[]),
            (11, TaskEvent::Reconnected, &["Complete"]),
        ],
    );
    assert_eq!(t.next_timer(), None);
    // The task stays ended after netd-run restarts.
    let done = t.final_status.clone();
    let again = AdoptedTask {
        image_check: None,
        draining: false,
        order: order(1),
        pid: None,
        restarts: 0,
        recent: 0,
        attached: false,
        health: None,
        done,
    };
    let mut again = Task::adopt(ms(0), again);
    play(
        &mut again,
        &[
            (0, TaskEvent::Reconnected, &["Complete"]),
            (1, TaskEvent::Unassigned, &["forget"]),
        ],
    );
    // Another generation is another task.
    play(&mut t, &[(20, wanted(order(2)), &["Preparing", "attach"])]);
}

#[test]
fn restarts_that_are_used_up_are_told() {
    let mut t = running(1);
    let twice = Restart {
        max_attempts: Some(1),
        ..Restart::default()
    };
    play(
        &mut t,
        &[
            (5, wanted(with_restart(twice)), &[]),
            (6, bad("exit status 1"), &["kill"]),
            (
                7,
                TaskEvent::NoProcessLeft,
                &["Failed: exit status 1, next try in 0.1 s"],
            ),
            (107, TaskEvent::Tick, &["Starting", "start 1"]),
            (108, TaskEvent::Started { pid: 9 }, &["Running"]),
            (109, bad("exit status 1"), &["kill"]),
            (
                110,
                TaskEvent::NoProcessLeft,
                &[
                    "Failed: exit status 1, restarts on this node are used up",
                    "done, 1 restarts",
                    "detach",
                ],
            ),
            (111, TaskEvent::Detached, &[]),
        ],
    );
    assert!(t.last_report.as_ref().unwrap().exhausted);
    // Raising the limit restarts it.
    play(&mut t, &[(200, wanted(order(1)), &["Preparing", "attach"])]);
}

#[test]
fn one_that_is_not_wanted_any_more_while_its_end_is_carried_out_is_forgotten() {
    let mut t = running(1);
    let never = Restart {
        condition: Condition::None,
        ..Restart::default()
    };
    play(
        &mut t,
        &[
            (5, wanted(with_restart(never)), &[]),
            (6, bad("killed by SIGKILL"), &["kill"]),
            (
                7,
                TaskEvent::NoProcessLeft,
                &["Failed: killed by SIGKILL, not restarted", "done, 0 restarts", "detach"],
            ),
            (8, TaskEvent::Unassigned, &[]),
            (9, TaskEvent::Detached, &["forget"]),
        ],
    );
}

#[test]
fn a_task_found_amid_its_drain_gets_a_new_endpoint() {
    let found = AdoptedTask {
        order: order(1),
        pid: None,
        restarts: 0,
        recent: 0,
        attached: true,
        health: None,
        image_check: None,
        draining: true,
        done: None,
    };
    play(
        &mut Task::adopt(ms(0), found),
        &[
            (1, wanted(order(1)), &["detach"]),
            (2, TaskEvent::Detached, &["Preparing", "attach"]),
            (3, TaskEvent::Attached { same_netns: true }, &["Starting", "start 1"]),
        ],
    );
}

#[test]
fn a_lost_exit_status_uses_up_an_attempt() {
    let mut t = found(None, true);
    t.note_unseen_exit();
    let failed = "Failed: ended while netd-run was not running, so its exit status is not known, next try in 0.1 s";
    play(
        &mut t,
        &[
            (1, TaskEvent::Reconnected, &[failed]),
            (101, TaskEvent::Tick, &["Starting", "start 4"]),
        ],
    );
    assert_eq!(t.policy.recent_restarts(), 1);
}

#[test]
fn a_task_with_net_admin_restarts_in_a_new_namespace_and_its_attempts_count() {
    let mut order = with_restart(Restart {
        max_attempts: Some(1),
        ..Restart::default()
    });
    order.task.run.cap_add.push("NET_ADMIN".into());
    let mut task = running(1);
    task.current = Some(order.clone());
    for event in [wanted(order), bad("exit status 1"), TaskEvent::NoProcessLeft] {
        task.handle(ms(5), event);
    }

    play(
        &mut task,
        &[
            (1000, TaskEvent::Tick, &["detach"]),
            (1001, TaskEvent::Detached, &["Preparing", "attach"]),
            (1002, TaskEvent::Attached { same_netns: true }, &["Starting", "start 1"]),
            (1003, TaskEvent::Started { pid: 8 }, &["Running"]),
            (1004, bad("exit status 1"), &["kill"]),
        ],
    );
    task.handle(ms(1005), TaskEvent::NoProcessLeft);
    assert!(task.final_status.is_some_and(|status| status.exhausted));
}

#[test]
fn without_netd_a_task_reuses_its_namespace_unless_it_has_asked_to_detach() {
    let renewing_task = || {
        let mut order = order(1);
        order.task.run.cap_add.push("NET_ADMIN".into());
        let mut task = running(1);
        task.current = Some(order.clone());
        for event in [wanted(order), bad("exit status 1"), TaskEvent::NoProcessLeft] {
            task.handle(ms(5), event);
        }
        play(&mut task, &[(1000, TaskEvent::Tick, &["detach"])]);
        task
    };

    play(
        &mut renewing_task(),
        &[(1001, TaskEvent::NotRenewed, &["Starting", "start 1"])],
    );
    play(
        &mut renewing_task(),
        &[
            (1001, TaskEvent::NotDetached("timed out".into()), &[]),
            (2000, TaskEvent::Tick, &["detach"]),
            (2001, TaskEvent::NotRenewed, &[]),
            (3000, TaskEvent::Tick, &["detach"]),
            (3001, TaskEvent::Detached, &["Preparing", "attach"]),
        ],
    );
}

/// Lets the running task fail after `ran_ms` and start again. Returns what it has reported of a failing start.
fn fail_after(task: &mut Task, now_ms: &mut u64, ran_ms: u64) -> Option<u32> {
    *now_ms += ran_ms;
    task.handle(ms(*now_ms), bad("exit status 132"));
    task.handle(ms(*now_ms), TaskEvent::NoProcessLeft);
    let attempts = task.last_report.as_ref().unwrap().attempts_of_failing_start;

    *now_ms += 60_000;
    task.handle(ms(*now_ms), TaskEvent::Tick);
    task.handle(ms(*now_ms), TaskEvent::Started { pid: 9 });
    attempts
}

#[test]
fn the_third_failed_start_in_a_row_reports_all_attempts() {
    let (mut task, mut now_ms) = (running(1), 5);
    let reported = [1, 1, 20_000, 1, 1, 1, 1].map(|ran_ms| fail_after(&mut task, &mut now_ms, ran_ms));
    assert_eq!(reported, [None, None, None, None, None, Some(6), Some(7)]);
}

#[test]
fn the_attempts_on_the_former_node_count() {
    let mut moved = with_restart(Restart {
        max_attempts: Some(5),
        ..Restart::default()
    });
    moved.task.details.earlier_attempts = 3;
    let mut task = task();
    task.handle(ms(0), wanted(moved));
    assert_eq!(task.policy.recent_restarts(), 3);
}
