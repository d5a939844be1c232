use model::intent::{Placed, SlotSet};

use super::*;

const ME: NodeId = NodeId(1);

struct Folder(PathBuf);

impl Folder {
    fn new(test: &str) -> Folder {
        let path = std::env::temp_dir().join(format!("netd-ended-{test}-{}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Folder(path)
    }

    fn open(&self, rebooted: bool) -> EndedJobs {
        EndedJobs::open(&self.0, "c", &intent(5, true), ME, rebooted)
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn id() -> EndpointId {
    "seed.1".parse().unwrap()
}

fn intent(revision: u64, placed: bool) -> Intent {
    let mut intent = Intent {
        revision,
        ..Intent::default()
    };
    let service = Service {
        spec: serde_json::from_str(r#"{"restart":{"condition":"none"},"restart_scope":"slot"}"#).unwrap(),
        ..Service::default()
    };
    intent.services.insert("seed".parse().unwrap(), service);
    if placed {
        let slots = Placed::from([(ME, SlotSet::from_iter([1]))]);
        intent.placements.insert("seed".parse().unwrap(), slots.into());
    }
    intent
}

fn state(ended: &EndedJobs, revision: u64) -> Option<TaskState> {
    ended.get(&intent(revision, true), &id()).map(|status| status.state)
}

#[test]
fn an_end_counts_until_its_slot_has_left() {
    let folder = Folder::new("left");
    let complete = TaskStatus::of(TaskState::Complete);
    folder
        .open(false)
        .record(&intent(5, true), ME, &id(), &complete)
        .unwrap();
    let ended = folder.open(true);
    ended.record_departures(&intent(4, false), ME);
    assert_eq!(
        state(&ended, 9),
        Some(TaskState::Complete),
        "that intent is older than the end"
    );
    ended.record_departures(&intent(7, false), ME);
    let ended = folder.open(true);
    assert_eq!(
        [6, 8].map(|revision| state(&ended, revision)),
        [Some(TaskState::Complete), None]
    );
}

#[test]
fn a_reboot_ends_a_task_that_may_run_once_and_a_restart_of_netd_does_not() {
    let folder = Folder::new("once");
    let running = TaskStatus::of(TaskState::Running);
    folder
        .open(false)
        .record(&intent(5, true), ME, &id(), &running)
        .unwrap();
    let states = [false, true, false].map(|rebooted| state(&folder.open(rebooted), 5));
    assert_eq!(states, [None, Some(TaskState::Failed), Some(TaskState::Failed)]);
}

#[test]
fn an_unreadable_file_is_a_problem_until_somebody_deletes_it() {
    let folder = Folder::new("damaged");
    std::fs::write(folder.0.join(FILE), "{").unwrap();
    let complete = TaskStatus::of(TaskState::Complete);
    folder
        .open(true)
        .record(&intent(5, true), ME, &id(), &complete)
        .unwrap();
    let ended = folder.open(true);
    assert!(
        ended
            .problem()
            .unwrap()
            .to_string()
            .contains("ended-jobs.json cannot be read")
    );
    assert_eq!(
        [0, 1].map(|generation| ended.may_have_ended(&id(), generation)),
        [true, false]
    );
    std::fs::remove_file(folder.0.join(FILE)).unwrap();
    assert_eq!(folder.open(true).problem(), None);
}

#[test]
fn the_reason_of_an_end_is_stored() {
    for reason in [None, Some(TaskReason::Unhealthy)] {
        let end = TaskStatus {
            reason,
            ..TaskStatus::of(TaskState::Failed)
        };
        let mut stored = Stored::default();
        stored.tasks.insert("web.1".parse().unwrap(), end);
        assert_eq!(Stored::decode(&stored.encode().unwrap()).unwrap().tasks, stored.tasks);
    }
}
