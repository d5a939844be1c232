//! Stores this node's ended tasks on disk, so that their history survives a restart of netd or of the host.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::Path,
};

use model::{
    EndpointId,
    api::{TaskState, TaskStatus},
};
use netd_util::clock::unix_secs;
use serde::{Deserialize, Serialize};

/// The file's name in the state directory.
pub const FILE: &str = "task-history.json";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The ended tasks under each task id, newest first.
    pub(crate) past: BTreeMap<EndpointId, VecDeque<TaskStatus>>,
    /// The running tasks. They are saved because a reboot ends them without a report.
    pub(crate) running: BTreeMap<EndpointId, TaskStatus>,
}

impl History {
    /// Loads the history. If the host has `rebooted`, the tasks that were running count as failed.
    ///
    /// No decision depends on the history, so an unreadable one only costs its entries.
    pub(crate) fn load(state_dir: &Path, rebooted: bool) -> History {
        let file = state_dir.join(FILE);
        let mut history = read_history(&file).unwrap_or_else(|e| {
            if e.kind() != io::ErrorKind::NotFound {
                tracing::warn!(
                    "the history of tasks begins anew: {} cannot be read: {e}",
                    file.display()
                );
            }
            History::default()
        });

        if rebooted {
            for (id, status) in std::mem::take(&mut history.running) {
                history.past.entry(id).or_default().push_front(interrupted(status));
            }
        }
        history
    }

    pub(crate) fn save(&self, state_dir: &Path) -> io::Result<()> {
        netd_config::write_atomic(&state_dir.join(FILE), &serde_json::to_vec(self)?, 0o600)
    }
}

fn read_history(file: &Path) -> io::Result<History> {
    Ok(serde_json::from_slice(&std::fs::read(file)?)?)
}

/// Returns the final status of a task that was running when its host went down.
pub(crate) fn interrupted(status: TaskStatus) -> TaskStatus {
    TaskStatus {
        state: TaskState::Failed,
        message: "its node restarted".to_owned(),
        reason: None,
        pid: None,
        health: None,
        at: unix_secs(),
        ..status
    }
}
