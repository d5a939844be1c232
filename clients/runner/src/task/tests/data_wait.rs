//! Tests of a task that writes to a named volume.

use model::spec::Mount;

use super::*;

const FREE: TaskEvent = TaskEvent::DataChecked(Ok(()));

fn busy() -> TaskEvent {
    TaskEvent::DataChecked(Err(DataWait {
        why: "waits for db.1".into(),
        move_away: false,
    }))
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
