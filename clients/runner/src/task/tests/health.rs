//! Tests of health checks.

use super::*;

/// A task whose service asks for a health check, running since 2 ms.
fn checked(interval_ms: u64, retries: u32) -> Task {
    let mut order = order(1);
    order.task.health = Some(Health {
        interval_ms,
        retries,
        ..Health::of(Probe::Tcp { port: 80 })
    });
    let mut t = task();
    play(
        &mut t,
        &[
            (0, wanted(order), &["Preparing", "attach"]),
            (1, TaskEvent::Attached { same_netns: true }, &["Starting", "start 0"]),
            (2, TaskEvent::Started { pid: 7 }, &["Running"]),
        ],
    );
    t
}

#[test]
fn health_is_told_and_the_unhealthy_are_replaced_in_place() {
    let mut t = checked(1000, 2);
    let health = |t: &Task| t.last_report.as_ref().unwrap().health;
    play(
        &mut t,
        &[
            (52, TaskEvent::Tick, &["probe 1"]),
            (53, answer(1, Err("refused")), &["Running: not healthy yet: refused"]),
            (103, TaskEvent::Tick, &["probe 2"]),
        ],
    );
    assert_eq!(health(&t), None);
    play(&mut t, &[(104, answer(2, Ok(())), &["Running"])]);
    assert_eq!((health(&t), t.next_timer()), (Some(true), Some(ms(1104))));
    play(
        &mut t,
        &[
            (1104, TaskEvent::Tick, &["probe 3"]),
            (
                1105,
                answer(3, Err("late")),
                &["Running: check failed 1 of 2 times: late"],
            ),
            (2105, TaskEvent::Tick, &["probe 4"]),
            (2106, answer(4, Err("late")), &["Running: unhealthy: late", "term"]),
        ],
    );
    assert_eq!(health(&t), Some(false));
    play(
        &mut t,
        &[
            // The exit is reported only once no process is left.
            (2107, well(), &[]),
            (
                2108,
                TaskEvent::NoProcessLeft,
                &["Failed: unhealthy: late, next try in 0.1 s"],
            ),
            (2208, TaskEvent::Tick, &["Starting", "start 1"]),
            (2209, TaskEvent::Started { pid: 8 }, &["Running"]),
            (2259, TaskEvent::Tick, &["probe 1"]),
        ],
    );
    assert_eq!(health(&t), None);
}

#[test]
fn an_unhealthy_one_that_does_not_end_is_killed_and_may_be_unwanted_meanwhile() {
    let mut t = checked(100, 1);
    play(
        &mut t,
        &[
            (202, TaskEvent::Tick, &["probe 1"]),
            (203, answer(1, Err("x")), &["Running: unhealthy: x", "term"]),
            (204, TaskEvent::Unassigned, &[]),
            (3203, TaskEvent::Tick, &["kill"]),
            (3204, TaskEvent::NoProcessLeft, &["detach"]),
            (3205, TaskEvent::Detached, &["Shutdown", "forget"]),
        ],
    );
}

#[test]
fn another_health_check_needs_no_restart() {
    let mut t = checked(1000, 2);
    play(
        &mut t,
        &[
            (52, TaskEvent::Tick, &["probe 1"]),
            (53, answer(1, Ok(())), &["Running"]),
            // With the check removed, reports carry no health.
            (60, wanted(order(1)), &["Running"]),
        ],
    );
    assert_eq!(t.last_report.as_ref().unwrap().health, None);
    assert_eq!(t.next_timer(), None);
}

/// An assignment with a health check on `port`, and with its published ports set.
fn asked(generation: u64, port: Option<u16>) -> TaskOrder {
    let mut order = order(generation);
    order.task.published = Some(Vec::new());
    order.task.health = port.map(|port| Health {
        interval_ms: 1000,
        retries: 2,
        ..Health::of(Probe::Tcp { port })
    });
    order
}

fn unchecked() -> Task {
    let mut t = task();
    play(
        &mut t,
        &[
            (0, wanted(asked(1, None)), &["Preparing", "attach"]),
            (1, TaskEvent::Attached { same_netns: true }, &["Starting", "start 0"]),
            (2, TaskEvent::Started { pid: 7 }, &["Running"]),
        ],
    );
    t
}

const FIRST: u32 = (1 << 31) + 1;

#[test]
fn a_new_health_check_binds_a_running_task_once_it_has_passed() {
    let mut t = unchecked();
    let told = |t: &Task| t.last_report.as_ref().map(|s| (s.generation, s.health));
    let probe = format!("probe {FIRST}");
    play(
        &mut t,
        &[
            (10, wanted(asked(2, Some(80))), &["Running"]),
            (60, TaskEvent::Tick, &[&probe]),
        ],
    );
    assert_eq!(told(&t), Some((1, Some(true))), "it goes on as what it was");
    play(&mut t, &[(61, answer(FIRST, Ok(())), &["Running"])]);
    assert_eq!(told(&t), Some((2, Some(true))));
    // From then on the new check applies.
    let numbers = [FIRST + 1, FIRST + 2];
    let probes = numbers.map(|n| format!("probe {n}"));
    play(
        &mut t,
        &[
            (1061, TaskEvent::Tick, &[&probes[0]]),
            (
                1062,
                answer(numbers[0], Err("x")),
                &["Running: check failed 1 of 2 times: x"],
            ),
            (2062, TaskEvent::Tick, &[&probes[1]]),
            (2063, answer(numbers[1], Err("x")), &["Running: unhealthy: x", "term"]),
        ],
    );
}

#[test]
fn a_task_that_does_not_pass_a_new_health_check_goes_on_and_says_so() {
    let mut t = unchecked();
    t.handle(ms(10), wanted(asked(2, Some(81))));
    let mut said = Vec::new();
    while said
        .last()
        .is_none_or(|w: &String| !w.contains("the new health check fails: refused"))
    {
        let at = t.next_timer().unwrap();
        assert!(at < ms(5000), "{said:?}");
        for action in t.handle(at, TaskEvent::Tick) {
            if let TaskAction::Probe { number, .. } = action {
                said.extend(words(&t.handle(at, answer(number, Err("refused")))));
            }
        }
    }
    let last = t.last_report.clone().unwrap();
    assert!(last.is_declined() && last.health == Some(true) && last.generation == 1);
    // Reverting the change, under the old generation or a new one, leaves the task alone.
    for generation in [1, 3] {
        let mut t = unchecked();
        t.handle(ms(10), wanted(asked(2, Some(81))));
        t.handle(ms(20), wanted(asked(generation, None)));
        let last = t.last_report.clone().unwrap();
        assert_eq!((last.generation, last.health, last.pid), (generation, None, Some(7)));
        assert_eq!(t.next_timer(), None);
    }
}

#[test]
fn what_a_task_is_made_from_still_replaces_it() {
    for change in [
        (|o: &mut TaskOrder| o.task.env = BTreeMap::from([("NETD_RESTART".into(), "9".into())])) as fn(&mut TaskOrder),
        |o| o.task.command.push("-v".into()),
        |o| o.task.hostname = Some("a".into()),
        |o| o.task.published = None,
    ] {
        let mut t = unchecked();
        let mut next = asked(2, None);
        change(&mut next);
        play(&mut t, &[(10, wanted(next), &["Running: draining", "drain"])]);
    }
    let mut t = task();
    let with = |generation, port: &str| {
        let mut order = asked(generation, None);
        order.task.published = Some(vec![port.parse().unwrap()]);
        wanted(order)
    };
    t.handle(ms(0), with(1, "80:8080"));
    t.handle(ms(1), TaskEvent::Attached { same_netns: true });
    t.handle(ms(2), TaskEvent::Started { pid: 7 });
    play(&mut t, &[(10, with(2, "80:9090"), &["Running: draining", "drain"])]);
}

#[test]
fn a_slow_starter_is_replaced_only_once_it_has_been_healthy() {
    let mut t = checked(1000, 1);
    t.current.as_mut().unwrap().task.details.slow_start = true;
    play(
        &mut t,
        &[
            (60_000, TaskEvent::Tick, &["probe 1"]),
            (60_000, answer(1, Err("busy")), &["Running: not healthy yet: busy"]),
            (61_000, TaskEvent::Tick, &["probe 2"]),
            (61_000, answer(2, Ok(())), &["Running"]),
            (62_000, TaskEvent::Tick, &["probe 3"]),
            (62_000, answer(3, Err("busy")), &["Running: unhealthy: busy", "term"]),
        ],
    );
}
