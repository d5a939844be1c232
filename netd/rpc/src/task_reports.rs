//! Task states and log lines, as nodes report them to managers. A *slot* is one replica of a service, and a *task* is
//! one run of that slot.

use model::{
    EndpointId, Map,
    api::{LogPosition, TaskState, TaskStatus},
    reasons::TaskReason,
};
use serde::{Deserialize, Serialize};

/// The start position of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogFrom {
    /// The oldest retained line.
    Start,
    /// This many lines before the end.
    Tail(u64),
    /// Where an earlier piece ended.
    At(LogPosition),
}

/// One line of a task's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLine {
    /// When the line was written, in ms since 1970, if known.
    pub at_ms: Option<u64>,
    /// Without the line terminator.
    pub text: String,
}

/// A piece of a log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogPart {
    pub lines: Vec<ReadLine>,
    /// Where the next piece begins.
    #[serde(rename = "place")]
    pub position: LogPosition,
    /// More data is already available.
    pub more: bool,
}

/// Ended tasks by slot, the newest first.
pub type PastTasks = Map<EndpointId, Vec<TaskStatus>>;

/// The reasons of the statuses in a node's report. A [`TaskStatus`] does not serialize its own.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskReasons {
    current: Vec<(EndpointId, TaskReason)>,
    /// For each slot, in the order of its ended tasks.
    past: Vec<(EndpointId, Vec<Option<TaskReason>>)>,
}

impl TaskReasons {
    /// Copies the reasons out of the statuses that a node is about to send.
    pub fn collect(current: &Map<EndpointId, TaskStatus>, past: &PastTasks) -> TaskReasons {
        let mut reasons = TaskReasons::default();
        for (id, status) in current {
            if let Some(reason) = status.reason {
                reasons.current.push((id.clone(), reason));
            }
        }
        for (id, ends) in past {
            if ends.iter().any(|end| end.reason.is_some()) {
                reasons
                    .past
                    .push((id.clone(), ends.iter().map(|end| end.reason).collect()));
            }
        }
        reasons
    }

    /// Puts the reasons back into the statuses that a manager has received. Drops reasons without a status.
    pub fn restore(self, current: &mut Map<EndpointId, TaskStatus>, past: &mut PastTasks) {
        for (id, reason) in self.current {
            if let Some(status) = current.get_mut(&id) {
                status.reason = Some(reason);
            }
        }
        for (id, reasons) in self.past {
            for (end, reason) in past.get_mut(&id).into_iter().flatten().zip(reasons) {
                end.reason = reason;
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.current.is_empty() && self.past.is_empty()
    }
}

/// Whether a report may follow the slot's previous one: a valid transition, or a new task.
pub fn is_valid_transition(before: &TaskStatus, next: &TaskStatus) -> bool {
    let same_task = before.restarts == next.restarts && [0, before.generation].contains(&next.generation);
    if !same_task {
        return true;
    }

    let starts_again = before.state.is_end() && next.state < TaskState::Running;
    let resumes = (before.state, next.state) == (TaskState::Shutdown, TaskState::Running);
    starts_again || resumes || before.state == next.state || before.state.may_become(next.state)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::NodeReport;

    #[test]
    fn reasons_travel_beside_statuses_that_keep_their_form() {
        let id: EndpointId = "web.1".parse().unwrap();
        let plain = TaskStatus::of(TaskState::Failed);
        let unhealthy = TaskStatus {
            reason: Some(TaskReason::Unhealthy),
            ..plain.clone()
        };
        let tasks = Map::from_iter([(id.clone(), unhealthy.clone())]);
        let past = PastTasks::from_iter([(id, vec![plain.clone(), unhealthy])]);
        let sent = NodeReport {
            reasons: TaskReasons::collect(&tasks, &past),
            tasks,
            past,
            ..NodeReport::default()
        };

        let json = serde_json::to_value(&sent).unwrap();
        assert_eq!(json["tasks"]["web.1"], serde_json::to_value(plain).unwrap());

        let mut received: NodeReport = serde_json::from_str(&json.to_string()).unwrap();
        received.reasons.restore(&mut received.tasks, &mut received.past);
        assert_eq!(received.tasks, sent.tasks);
        assert_eq!(received.past, sent.past);
    }

    #[test]
    fn a_later_release_may_add_reasons() {
        for (word, reason) in [("port_held", TaskReason::PortHeld), ("new_word", TaskReason::Other)] {
            assert_eq!(serde_json::from_value::<TaskReason>(word.into()).unwrap(), reason);
        }
    }
}
