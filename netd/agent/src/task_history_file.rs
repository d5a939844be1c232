//! Stores this node's ended tasks on disk, so that their history survives a restart of netd or of the host.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::Path,
};

use model::{
    EndpointId,
    api::{TaskState, TaskStatus},
    reasons::TaskReason,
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

/// The content of the file. A reason is no part of a status's JSON, so it has a key of its own.
#[derive(Serialize, Deserialize)]
struct HistoryFile<H> {
    #[serde(flatten)]
    history: H,
    /// The reasons of [`History::past`], in the same order.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    reasons: BTreeMap<EndpointId, Vec<Option<TaskReason>>>,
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
        netd_config::write_atomic(&state_dir.join(FILE), &self.encode()?, 0o600)
    }

    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let mut reasons = BTreeMap::new();
        for (id, ends) in &self.past {
            if ends.iter().any(|end| end.reason.is_some()) {
                reasons.insert(id.clone(), ends.iter().map(|end| end.reason).collect());
            }
        }
        serde_json::to_vec(&HistoryFile { history: self, reasons })
    }

    fn decode(json: &[u8]) -> serde_json::Result<History> {
        let mut file: HistoryFile<History> = serde_json::from_slice(json)?;
        for (id, ends) in &mut file.history.past {
            let reasons = file.reasons.remove(id).unwrap_or_default();
            for (end, reason) in ends.iter_mut().zip(reasons) {
                end.reason = reason;
            }
        }
        Ok(file.history)
    }
}

fn read_history(file: &Path) -> io::Result<History> {
    Ok(History::decode(&std::fs::read(file)?)?)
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

#[cfg(test)]
mod tests {
    use super::*;

    fn history(reasons: [Option<TaskReason>; 2]) -> History {
        let ends = reasons.map(|reason| TaskStatus {
            reason,
            ..TaskStatus::of(TaskState::Failed)
        });
        History {
            past: BTreeMap::from([("web.1".parse().unwrap(), ends.into())]),
            running: BTreeMap::new(),
        }
    }

    #[test]
    fn reasons_are_stored_beside_the_history() {
        for reasons in [[None, None], [None, Some(TaskReason::Unhealthy)]] {
            let json = history(reasons).encode().unwrap();
            assert_eq!(History::decode(&json).unwrap(), history(reasons));

            let without_reasons: History = serde_json::from_slice(&json).unwrap();
            assert_eq!(without_reasons, history([None, None]));
        }
    }
}
