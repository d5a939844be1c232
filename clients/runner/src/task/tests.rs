//! Scripted tests of the task state machine, and shared helpers.

mod any;
mod containers;
mod data_wait;
mod health;
mod lease;
mod restart;
mod shutdown;

use std::collections::BTreeMap;

use model::{
    NodeId,
    api::Assignment,
    spec::{Condition, Health, Probe, Restart},
};

use super::*;

fn bad(how: &str) -> TaskEvent {
    TaskEvent::Exited(ProcessEnd {
        reason: None,
        description: how.into(),
        code: None,
    })
}

fn answer(number: u32, answer: Result<(), &str>) -> TaskEvent {
    let answer = answer.map_err(str::to_owned);
    TaskEvent::Probed { number, answer }
}

fn wanted(order: TaskOrder) -> TaskEvent {
    TaskEvent::Assigned(Box::new(order))
}

fn well() -> TaskEvent {
    TaskEvent::Exited(ProcessEnd {
        reason: None,
        description: "exit status 0".into(),
        code: Some(0),
    })
}

fn found(pid: Option<u32>, attached: bool) -> Task {
    let found = AdoptedTask {
        order: order(1),
        pid,
        restarts: 3,
        recent: 0,
        attached,
        health: None,
        image_check: None,
        draining: false,
        done: None,
    };
    Task::adopt(ms(0), found)
}

fn order(generation: u64) -> TaskOrder {
    TaskOrder {
        node: NodeId(1),
        task: Assignment {
            id: "web.1".parse().unwrap(),
            service: "web".parse().unwrap(),
            slot: 1,
            networks: vec!["app".parse().unwrap()],
            docker_networks: Vec::new(),
            command: vec!["srv".into()],
            env: BTreeMap::new(),
            hostname: None,
            restart: Restart::default(),
            constant_delay: false,
            health: None,
            docker_health: None,
            swarm_containers: false,
            history_limit: None,
            stop_grace_ms: 3000,
            drain_timeout_ms: 1000,
            generation,
            identity: String::new(),
            published: None,
            labels: BTreeMap::new(),
            reserve: Default::default(),
            limits: Default::default(),
            run: Box::default(),
            ids: None,
            details: Box::default(),
        },
    }
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

fn task() -> Task {
    Task::new("web.1".parse().unwrap())
}

/// Actions in a word each; reports as their state.
fn words(actions: &[TaskAction]) -> Vec<String> {
    let word = |a: &TaskAction| {
        Some(match a {
            TaskAction::Attach(_) => "attach".to_owned(),
            TaskAction::CheckFiles(_) => "check files".to_owned(),
            TaskAction::CheckData => "check data".to_owned(),
            TaskAction::Start { restarts, .. } => format!("start {restarts}"),
            TaskAction::Drain { .. } => "drain".to_owned(),
            TaskAction::Probe { number, .. } => format!("probe {number}"),
            TaskAction::SaveRecord { done: None, .. } => return None,
            TaskAction::SaveRecord { recent, .. } => format!("done, {recent} restarts"),
            TaskAction::Terminate => "term".to_owned(),
            TaskAction::Kill => "kill".to_owned(),
            TaskAction::Detach => "detach".to_owned(),
            TaskAction::Forget => "forget".to_owned(),
            TaskAction::Report(s) if s.message.is_empty() => format!("{:?}", s.state),
            TaskAction::Report(s) => format!("{:?}: {}", s.state, s.message),
        })
    };
    actions.iter().filter_map(word).collect()
}

/// Plays a script of (ms, event, expected words).
fn play(task: &mut Task, script: &[(u64, TaskEvent, &[&str])]) {
    for (at, event, expected) in script {
        let got = words(&task.handle(ms(*at), event.clone()));
        assert_eq!(got, *expected, "at {at} ms, {event:?}");
    }
}

fn running(generation: u64) -> Task {
    let mut t = task();
    play(
        &mut t,
        &[
            (0, wanted(order(generation)), &["Preparing", "attach"]),
            (1, TaskEvent::Attached { same_netns: true }, &["Starting", "start 0"]),
            (2, TaskEvent::Started { pid: 7 }, &["Running"]),
        ],
    );
    t
}

#[test]
fn a_life() {
    let mut t = running(1);
    play(
        &mut t,
        &[
            (5, wanted(order(1)), &[]),
            (6, TaskEvent::Unassigned, &["Running: draining", "drain"]),
            (7, TaskEvent::Drained, &["term"]),
            (8, well(), &[]),
            (9, TaskEvent::NoProcessLeft, &["detach"]),
            (10, TaskEvent::Detached, &["Shutdown", "forget"]),
        ],
    );
    assert!(t.is_stopped());
}

#[test]
fn a_stubborn_one_is_killed_after_its_grace() {
    let mut t = running(1);
    play(
        &mut t,
        &[
            (10, TaskEvent::Unassigned, &["Running: draining", "drain"]),
            (20, TaskEvent::Drained, &["term"]),
            (3019, TaskEvent::Tick, &[]),
            (3020, TaskEvent::Tick, &["kill"]),
            (3021, TaskEvent::Tick, &[]),
            (8020, TaskEvent::Tick, &["kill"]),
            (8030, TaskEvent::NoProcessLeft, &["detach"]),
        ],
    );
}

#[test]
fn crashes_are_met_with_growing_pauses() {
    let mut t = running(1);
    let mut now = 2;
    let mut pauses = Vec::new();
    for restart in 1..=9 {
        play(&mut t, &[(now, bad("exit status 1"), &["kill"])]);
        let report = words(&t.handle(ms(now), TaskEvent::NoProcessLeft));
        assert!(
            report[0].starts_with("Failed: exit status 1, next try in "),
            "{report:?}"
        );
        let until = t.next_timer().unwrap();
        pauses.push((until - ms(now)).as_millis());
        now = until.as_millis() as u64;
        assert_eq!(words(&t.handle(ms(now - 1), TaskEvent::Tick)), [""; 0]);
        let start = format!("start {restart}");
        play(
            &mut t,
            &[
                (now, TaskEvent::Tick, &["Starting", &start]),
                (now, TaskEvent::Started { pid: 8 }, &["Running"]),
            ],
        );
    }
    assert_eq!(pauses, [100, 200, 400, 800, 1600, 3200, 6400, 12_800, 25_600]);
    // Ten seconds of running reset the backoff.
    play(&mut t, &[(now + 10_000, bad("killed by SIGSEGV"), &["kill"])]);
    play(
        &mut t,
        &[(
            now + 10_000,
            TaskEvent::NoProcessLeft,
            &["Failed: killed by SIGSEGV, next try in 0.1 s"],
        )],
    );
}

#[test]
fn a_new_generation_stops_then_starts() {
    let mut t = running(1);
    play(
        &mut t,
        &[
            (5, wanted(order(2)), &["Running: draining", "drain"]),
            (6, wanted(order(3)), &[]),
            (7, TaskEvent::Drained, &["term"]),
            (8, TaskEvent::NoProcessLeft, &["detach"]),
            (9, TaskEvent::Detached, &["Shutdown", "Preparing", "attach"]),
            (10, TaskEvent::Attached { same_netns: true }, &["Starting", "start 1"]),
        ],
    );
    assert_eq!(t.current.unwrap().task.generation, 3);
}

#[test]
fn another_grace_needs_no_restart() {
    let mut t = running(1);
    let mut longer = order(1);
    longer.task.stop_grace_ms = 60_000;
    play(
        &mut t,
        &[
            (5, wanted(longer), &[]),
            (6, TaskEvent::Unassigned, &["Running: draining", "drain"]),
            (10, TaskEvent::Drained, &["term"]),
        ],
    );
    assert_eq!(t.next_timer(), Some(ms(60_010)));
}

#[test]
fn another_node_id_is_another_life() {
    let mut t = running(1);
    let mut elsewhere = order(1);
    elsewhere.node = NodeId(9);
    play(&mut t, &[(5, wanted(elsewhere), &["Running: draining", "drain"])]);
}

#[test]
fn a_task_is_attached_to_all_of_its_networks() {
    let mut wanted = order(1);
    wanted.task.networks.push("db".parse().unwrap());
    let mut task = Task::new(wanted.task.id.clone());
    let actions = task.handle(Duration::ZERO, TaskEvent::Assigned(Box::new(wanted.clone())));
    let asked = actions.iter().find_map(|a| match a {
        TaskAction::Attach(body) => Some(body),
        _ => None,
    });
    let asked = asked.unwrap();
    assert_eq!(asked.network.as_str(), "app", "the first one has the default route");
    assert_eq!(asked.further, ["db".parse().unwrap()]);
}

#[test]
fn attaching_is_tried_again() {
    let mut t = task();
    play(
        &mut t,
        &[
            (0, wanted(order(1)), &["Preparing", "attach"]),
            (
                0,
                TaskEvent::NotAttached(AttachFailure::local("no block")),
                &["Preparing: not attached: no block; next try in 0.1 s"],
            ),
            (100, TaskEvent::Tick, &["Preparing", "attach"]),
            (
                100,
                TaskEvent::NotAttached(AttachFailure::local("no block")),
                &["Preparing: not attached: no block; next try in 0.2 s"],
            ),
            (300, TaskEvent::Tick, &["Preparing", "attach"]),
            (301, TaskEvent::Attached { same_netns: true }, &["Starting", "start 0"]),
        ],
    );
}

#[test]
fn a_command_that_cannot_start_asks_for_its_namespace_again() {
    let mut t = task();
    play(
        &mut t,
        &[
            (0, wanted(order(1)), &["Preparing", "attach"]),
            (1, TaskEvent::Attached { same_netns: true }, &["Starting", "start 0"]),
            (
                2,
                TaskEvent::NotStarted("no such file".into()),
                &["Rejected: no such file, next try in 0.1 s"],
            ),
            (102, TaskEvent::Tick, &["Preparing", "attach"]),
            (103, TaskEvent::Attached { same_netns: true }, &["Starting", "start 1"]),
        ],
    );
}

#[test]
fn unwanted_at_any_point_ends_with_the_endpoint_gone() {
    let mut t = task();
    play(
        &mut t,
        &[
            (0, wanted(order(1)), &["Preparing", "attach"]),
            (1, TaskEvent::Unassigned, &[]),
            (2, TaskEvent::NotAttached(AttachFailure::local("refused")), &["detach"]),
            (3, TaskEvent::NotDetached("netd is away".into()), &[]),
            (103, TaskEvent::Tick, &["detach"]),
            (104, TaskEvent::Detached, &["Shutdown", "forget"]),
        ],
    );
    let mut t = running(1);
    play(
        &mut t,
        &[
            (5, bad("exit status 1"), &["kill"]),
            (6, TaskEvent::Unassigned, &[]),
            (7, TaskEvent::NoProcessLeft, &["detach"]),
        ],
    );
}

#[test]
fn unwanted_and_wanted_again_while_it_stops() {
    let mut t = running(1);
    play(
        &mut t,
        &[
            (5, TaskEvent::Unassigned, &["Running: draining", "drain"]),
            (6, wanted(order(1)), &[]),
            (7, TaskEvent::Drained, &["term"]),
            (8, TaskEvent::NoProcessLeft, &["detach"]),
            (9, TaskEvent::Detached, &["Shutdown", "Preparing", "attach"]),
        ],
    );
}

#[test]
fn one_that_is_found_again_goes_on() {
    let mut t = found(Some(7), true);
    play(
        &mut t,
        &[
            (1, wanted(order(1)), &[]),
            (1, TaskEvent::Reconnected, &["Running", "attach"]),
            (2, TaskEvent::Attached { same_netns: true }, &[]),
            (3, bad("ended"), &["kill"]),
            (3, TaskEvent::NoProcessLeft, &["Failed: ended, next try in 0.1 s"]),
            (103, TaskEvent::Tick, &["Starting", "start 4"]),
        ],
    );
}

#[test]
fn one_that_is_found_dead_asks_netd_first_but_not_for_long() {
    let mut dead = found(None, true);
    play(
        &mut dead,
        &[
            (1, wanted(order(1)), &[]),
            (1, TaskEvent::Reconnected, &["Starting", "start 4"]),
        ],
    );
    let mut unwanted = found(None, true);
    play(&mut unwanted, &[(1, TaskEvent::Unassigned, &["detach"])]);
    let mut alone = found(None, true);
    assert_eq!(alone.next_timer(), Some(ms(1000)));
    play(&mut alone, &[(1000, TaskEvent::Tick, &["Starting", "start 4"])]);
    let mut rebooted = found(None, false);
    play(
        &mut rebooted,
        &[
            (1, wanted(order(1)), &[]),
            (1, TaskEvent::Reconnected, &["Preparing", "attach"]),
        ],
    );
}

#[test]
fn netd_is_told_again_when_it_is_back() {
    let mut t = running(1);
    play(
        &mut t,
        &[
            (5, TaskEvent::Reconnected, &["Running", "attach"]),
            (6, TaskEvent::NotAttached(AttachFailure::local("starting")), &[]),
            (106, TaskEvent::Tick, &["attach"]),
            (107, TaskEvent::Attached { same_netns: false }, &["kill"]),
            (108, bad("killed by SIGKILL"), &["kill"]),
            (
                109,
                TaskEvent::NoProcessLeft,
                &["Failed: killed by SIGKILL, next try in 0.1 s"],
            ),
        ],
    );
}

#[test]
fn a_service_without_a_network_is_told() {
    let mut none = order(1);
    none.task.networks.clear();
    let mut t = task();
    let got = words(&t.handle(ms(0), wanted(none)));
    assert!(got.last().unwrap().contains("has no network"), "{got:?}");
    assert!(t.next_timer().is_some());
}
