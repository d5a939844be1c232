//! This node's ended tasks on disk, so that their history outlives netd and the host.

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

/// In the state folder.
pub const FILE: &str = "task-history.json";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History {
    /// The newest first.
    pub(crate) past: BTreeMap<EndpointId, VecDeque<TaskStatus>>,
    /// A reboot ends these without a report.
    pub(crate) running: BTreeMap<EndpointId, TaskStatus>,
}

impl History {
    /// No decision depends on the history, so an unreadable one only costs its entries.
    pub(crate) fn load(state_dir: &Path, rebooted: bool) -> History {
        let file = state_dir.join(FILE);
        let read = || -> io::Result<History> { Ok(serde_json::from_slice(&std::fs::read(&file)?)?) };
        let mut history = read().unwrap_or_else(|e| {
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

/// The end of a task that ran when its host went down.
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
