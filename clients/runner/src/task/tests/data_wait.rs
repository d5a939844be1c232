//! Tests of a task that writes to a named volume.

use model::{
    replica_files::{Expectation, ExpectedFiles, RecordedFiles},
    spec::Mount,
};

use super::*;

const FREE: TaskEvent = TaskEvent::DataChecked(Ok(()));

fn busy() -> TaskEvent {
    TaskEvent::DataChecked(Err(DataWait::new("waits for db.1".into())))
}

fn waiting() -> Task {
    let mut order = order(1);
    order.task.run.mounts.push(Mount {
        source: "data".into(),
        ..Mount::default()
    });

    let mut task = task();
    play(
        &mut task,
        &[
            (0, wanted(order), &["Preparing", "attach"]),
            (0, TaskEvent::Attached { same_netns: true }, &["check data"]),
            (0, busy(), &["Preparing: waits for db.1"]),
        ],
    );
    task
}

#[test]
fn it_starts_by_itself_without_a_counted_attempt() {
    let mut task = waiting();
    play(
        &mut task,
        &[
            (499, TaskEvent::Tick, &[]),
            (500, TaskEvent::Tick, &["check data"]),
            (500, busy(), &[]),
            (1000, TaskEvent::Tick, &["check data"]),
            (1000, FREE, &["Starting", "start 0"]),
        ],
    );
    assert_eq!(task.policy.recent_restarts(), 0);
}

#[test]
fn each_restart_is_checked_too() {
    play(
        &mut waiting(),
        &[
            (0, FREE, &["Starting", "start 0"]),
            (0, TaskEvent::Started { pid: 7 }, &["Running"]),
            (20, bad("crash"), &["kill"]),
            (20, TaskEvent::NoProcessLeft, &["Failed: crash, next try in 0.1 s"]),
            (120, TaskEvent::Tick, &["check data"]),
            (120, FREE, &["Starting", "start 1"]),
        ],
    );
}

#[test]
fn a_late_answer_starts_no_unwanted_task() {
    play(
        &mut waiting(),
        &[
            (500, TaskEvent::Tick, &["check data"]),
            (501, TaskEvent::Unassigned, &["detach"]),
            (502, FREE, &[]),
            (503, TaskEvent::Detached, &["Shutdown", "forget"]),
        ],
    );
}

/// An update whose task lacks the volume `data`.
fn update_without_files() -> TaskOrder {
    let mut update = order(2);
    let files = RecordedFiles::new("/data".into(), "data".into(), update.node);
    let expected = ExpectedFiles::new(Expectation::Former, update.task.service.clone(), &files, update.node);
    update.task.details.expected_files.push(expected);
    update
}

fn obstacle(is_due_to_mounts: bool) -> Result<(), FilesObstacle> {
    Err(FilesObstacle {
        why: "waits".into(),
        is_due_to_mounts,
    })
}

fn files_checked(result: Result<(), FilesObstacle>) -> TaskEvent {
    TaskEvent::FilesChecked(Box::new(update_without_files()), result)
}

fn holding_an_update() -> Task {
    let mut task = waiting();
    play(
        &mut task,
        &[
            (0, FREE, &["Starting", "start 0"]),
            (0, TaskEvent::Started { pid: 7 }, &["Running"]),
            (0, wanted(update_without_files()), &["check files"]),
            (0, files_checked(obstacle(true)), &["Running: waits"]),
            (500, TaskEvent::Tick, &["check files"]),
        ],
    );
    task
}

#[test]
fn a_task_runs_on_until_its_successor_has_the_files() {
    let mut task = holding_an_update();
    assert!(task.is_up());
    task.handle(Duration::from_secs(1), files_checked(Ok(())));
    assert!(task.is_stopping());
}

#[test]
fn the_former_task_returns_only_for_an_update_that_is_held_and_has_never_run() {
    let mut update = update_without_files();
    update.task.details.former_task = Some(Box::new(order(1).task));
    let checked = |result| TaskEvent::FilesChecked(Box::new(update.clone()), result);

    for (has_run, is_due_to_mounts, generation) in [(false, true, Some(1)), (false, false, None), (true, true, Some(2))]
    {
        let mut events = vec![wanted(update.clone())];
        if has_run {
            events.extend([checked(Ok(())), TaskEvent::Attached { same_netns: true }]);
            events.extend([checked(Ok(())), FREE, TaskEvent::Started { pid: 7 }]);
            events.extend([bad("crash"), TaskEvent::NoProcessLeft, TaskEvent::Tick]);
        }
        let mut task = task();
        for (second, event) in (0..).zip(events) {
            task.handle(Duration::from_secs(second), event);
        }
        assert_eq!(task.awaits_data(), has_run);

        task.handle(Duration::from_secs(10), checked(obstacle(is_due_to_mounts)));
        assert_eq!(
            task.current().map(|order| order.task.generation),
            generation,
            "{has_run}, {is_due_to_mounts}"
        );
    }
}

#[test]
fn a_task_between_two_starts_holds_an_update_unless_it_is_in_a_crash_loop() {
    for (seconds_per_run, network, is_held) in [(3600, "app", true), (3600, "back", true), (1, "app", false)] {
        let mut former = order(1).task;
        former.networks = vec![network.parse().unwrap()];
        let mut update = update_without_files();
        update.task.details.former_task = Some(Box::new(former));

        let mut task = waiting();
        let mut now = Duration::ZERO;
        for _ in 0..5 {
            task.handle(now, TaskEvent::Tick);
            task.handle(now, FREE);
            task.handle(now, TaskEvent::Started { pid: 7 });
            now += Duration::from_secs(seconds_per_run);
            task.handle(now, bad("crash"));
            task.handle(now, TaskEvent::NoProcessLeft);
            now = task.next_timer().unwrap();
        }

        task.handle(now, wanted(update));
        assert_eq!(task.held_order().is_some(), is_held, "{seconds_per_run}, {network}");
    }
}

#[test]
fn the_former_task_returns_after_an_interrupted_attach() {
    let mut update = update_without_files();
    update.task.details.former_task = Some(Box::new(order(1).task));
    let checked = || TaskEvent::FilesChecked(Box::new(update.clone()), obstacle(true));

    let mut task = Task::adopt_attaching(update.task.id.clone());
    for event in [
        wanted(update.clone()),
        checked(),
        wanted(update.clone()),
        TaskEvent::Detached,
    ] {
        task.handle(Duration::ZERO, event);
    }
    assert_eq!(task.current().map(|order| order.task.generation), Some(1));
}

#[test]
fn the_old_task_moves_to_the_networks_of_an_update_only_if_that_is_held() {
    let mut update = update_without_files();
    update.task.networks = vec!["back".parse().unwrap()];
    let mut former = order(1).task;
    former.networks.clone_from(&update.task.networks);
    update.task.details.former_task = Some(Box::new(former));

    for (result, generation) in [(obstacle(true), 1), (Ok(()), 2)] {
        let mut task = holding_an_update();
        task.handle(Duration::from_secs(1), wanted(update.clone()));
        assert!(task.is_up());

        let checked = TaskEvent::FilesChecked(Box::new(update.clone()), result);
        for event in [
            checked,
            TaskEvent::Drained,
            TaskEvent::NoProcessLeft,
            TaskEvent::Detached,
        ] {
            task.handle(Duration::from_secs(2), event);
        }
        let current = &task.current().unwrap().task;
        assert_eq!(
            (current.generation, &current.networks),
            (generation, &update.task.networks)
        );
    }
}

#[test]
fn a_rollback_of_a_held_update_stops_nothing() {
    let mut task = holding_an_update();
    let former = task.current().unwrap().clone();
    play(
        &mut task,
        &[(501, wanted(former), &["Running"]), (502, files_checked(Ok(())), &[])],
    );
}
