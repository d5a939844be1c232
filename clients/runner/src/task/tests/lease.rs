//! Tests of a task with a lease of 5 s and a grace of 3 s.

use super::*;

const WAITS: &str = "Preparing: waiting for a leader to confirm the task, because of --stop-when-cut-off";
const STOPS: &str = "Running: cut off: no word from a leader for 5s";
const STOPPED: &str = "Shutdown: cut off: no word from a leader for 5s";
const UNLISTED: TaskEvent = TaskEvent::Lease { age: None };

fn aged(age: u64) -> TaskEvent {
    TaskEvent::Lease { age: Some(ms(age)) }
}

fn assigned() -> TaskEvent {
    let mut order = order(1);
    order.task.details.stop_when_cut_off_ms = Some(5000);
    wanted(order)
}

fn starting() -> Task {
    let mut t = task();
    play(
        &mut t,
        &[
            (0, assigned(), &[WAITS]),
            (0, UNLISTED, &[]),
            (0, aged(5000), &[]),
            (0, aged(0), &["Preparing", "attach"]),
            (0, TaskEvent::Attached { same_netns: true }, &["Starting", "start 0"]),
        ],
    );
    t
}

fn writing() -> Task {
    let mut t = starting();
    play(&mut t, &[(0, TaskEvent::Started { pid: 7 }, &["Running"])]);
    t
}

#[test]
fn it_stops_on_time_and_returns_without_a_counted_attempt() {
    let mut t = writing();
    play(
        &mut t,
        &[
            (4999, aged(4999), &[]),
            (5200, aged(5200), &["term", STOPS]),
            (7999, TaskEvent::Tick, &[]),
            (8000, TaskEvent::Tick, &["kill"]),
            (8001, TaskEvent::NoProcessLeft, &[STOPPED, WAITS]),
            (9000, aged(10), &["Preparing", "attach"]),
            (9001, TaskEvent::Attached { same_netns: true }, &["Starting", "start 1"]),
        ],
    );
    assert_eq!(t.policy.recent_restarts(), 0);
}

#[test]
fn a_drain_ends_with_the_lease() {
    play(
        &mut writing(),
        &[
            (10, TaskEvent::Unassigned, &["Running: draining", "drain"]),
            (250, UNLISTED, &[]),
            (5000, UNLISTED, &["term"]),
            (8000, TaskEvent::Tick, &["kill"]),
            (8001, TaskEvent::NoProcessLeft, &["detach"]),
        ],
    );
}

#[test]
fn a_withdrawn_lease_allows_no_restart() {
    play(
        &mut writing(),
        &[
            (10, UNLISTED, &[]),
            (20, bad("crash"), &["kill"]),
            (20, TaskEvent::NoProcessLeft, &["Failed: crash, next try in 0.1 s"]),
            (120, TaskEvent::Tick, &[WAITS]),
            (130, TaskEvent::Unassigned, &["detach"]),
        ],
    );
}

#[test]
fn an_adopted_task_gets_only_the_rest_of_its_grace() {
    for (lease, kill_at) in [(aged(7000), 1000), (aged(60_000), 0), (UNLISTED, 0)] {
        let mut t = found(Some(7), true);
        play(&mut t, &[(0, assigned(), &[]), (0, lease, &["term", STOPS])]);
        assert_eq!(t.next_timer(), Some(ms(kill_at)));
    }
}

#[test]
fn a_start_that_outlasts_the_lease_is_given_up() {
    let [mut cancelled, mut late] = [starting(), starting()].map(|mut t| {
        play(&mut t, &[(5000, aged(5000), &["kill"])]);
        assert!(t.is_wait_obsolete());
        t
    });
    play(
        &mut cancelled,
        &[(5001, TaskEvent::NotStarted("cancelled".into()), &[STOPPED, WAITS])],
    );
    play(
        &mut late,
        &[
            (9000, TaskEvent::Started { pid: 7 }, &["Running", "term", STOPS]),
            (9000, TaskEvent::Tick, &["kill"]),
        ],
    );
}

#[test]
fn a_finished_task_stays_finished() {
    let mut t = writing();
    t.current.as_mut().unwrap().task.restart.condition = Condition::OnFailure;
    play(
        &mut t,
        &[
            (10, well(), &["kill"]),
            (6000, aged(6000), &[]),
            (
                6000,
                TaskEvent::NoProcessLeft,
                &["Complete", "done, 0 restarts", "detach"],
            ),
            (6000, TaskEvent::Detached, &[]),
            (7000, aged(0), &[]),
        ],
    );
    assert!(!t.needs_lease());
}
