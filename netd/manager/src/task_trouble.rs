//! Summarises task reports by service: why tasks are not running, and how many have completed.

use std::collections::BTreeMap;

use model::{
    EndpointId, Intent, Name, NodeId,
    api::{TaskState, TaskStatus},
    reasons::{FailingReason, TaskReason},
};
use netd_util::text::and_more_in_parens;
use serde::{Deserialize, Serialize};

use crate::cluster_tasks::ReportedTasks;

/// The summary of one service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TaskTrouble {
    /// Tasks that succeeded and will not restart.
    pub complete: u32,
    /// Describes the first task that is failing or held up, if there is one.
    pub failing: Option<String>,
    /// What `failing` means.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_reason: Option<FailingReason>,
    /// The number of further failing tasks.
    pub more: u32,
    /// The node of the failing tasks, if they are all on one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_node: Option<NodeId>,
    /// Whether a task, or its update, waits for files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_data: bool,
}

impl TaskTrouble {
    /// The reason, for display.
    pub fn reason(&self) -> Option<String> {
        let first = self.failing.as_ref()?;
        Some(and_more_in_parens(first, self.more as usize))
    }
}

/// Whether a status is relevant to [`task_trouble`].
pub(crate) fn is_complete_or_failing(status: &TaskStatus) -> bool {
    status.state == TaskState::Complete || status.state.is_failure() || is_held_up(status)
}

/// Whether a task that has not ended is unhealthy, or has a message that says what it waits for.
fn is_held_up(status: &TaskStatus) -> bool {
    if status.state > TaskState::Running {
        return false;
    }
    let shows_trouble = match status.health {
        // The message of a healthy task only tells of a failed probe, unless its update waits for files.
        Some(true) => status.has_reason(TaskReason::AwaitsData),
        Some(false) => true,
        None => !status.message.is_empty(),
    };
    shows_trouble && !status.has_reason(TaskReason::Draining)
}

fn describe_failure(id: &EndpointId, hostname: &str, status: &TaskStatus) -> String {
    if !status.message.is_empty() {
        format!("{id} on {hostname}: {}", status.message)
    } else if status.state == TaskState::Running {
        format!("{id} on {hostname} is unhealthy")
    } else {
        format!("{id} on {hostname} has failed")
    }
}

fn failing_reason(status: &TaskStatus) -> FailingReason {
    if status.has_reason(TaskReason::Pulling) {
        FailingReason::Pulling
    } else {
        FailingReason::TaskFails
    }
}

/// Summarises reports by service. Counts only tasks that are placed on the reporting node.
pub(crate) fn task_trouble(intent: &Intent, reported: &ReportedTasks) -> BTreeMap<Name, TaskTrouble> {
    let mut summaries: BTreeMap<Name, TaskTrouble> = BTreeMap::new();
    for (node, tasks) in reported {
        let hostname = intent.nodes.get(node).map_or("", |n| n.hostname.as_str());
        let tasks = tasks.iter().filter(|(_, status)| is_complete_or_failing(status));
        for ((name, slot), status) in tasks.filter_map(|(id, status)| Some((id.slot()?, status))) {
            if !intent.slots(&name, *node).is_some_and(|slots| slots.contains(slot)) {
                continue;
            }

            let id = EndpointId::task(&name, slot);
            let summary = summaries.entry(name).or_default();
            summary.awaits_data |= status.has_reason(TaskReason::AwaitsData);
            if status.state == TaskState::Complete {
                summary.complete += 1;
            } else if summary.failing.is_some() {
                summary.more += 1;
                summary.only_node.take_if(|first| *first != *node);
            } else {
                summary.failing = Some(describe_failure(&id, hostname, status));
                summary.failing_reason = Some(failing_reason(status));
                summary.only_node = Some(*node);
            }
        }
    }
    summaries
}

#[cfg(test)]
mod tests {
    use model::intent::{Service, SlotSet};

    use super::*;

    #[test]
    fn the_reason_of_the_first_and_how_many_more() {
        let name: Name = "web".parse().unwrap();
        let mut intent = Intent::default();
        intent.services.insert(name.clone(), Service::default());
        let placed = BTreeMap::from([(NodeId(1), SlotSet::from_iter(1..=4))]);
        intent.placements.insert(name.clone(), placed.into());
        let status = |state, message: &str, health| TaskStatus {
            message: message.into(),
            health,
            ..TaskStatus::of(state)
        };
        let sum = |all: &[TaskStatus]| {
            let tasks = (1..).zip(all).map(|(n, s)| (EndpointId::task(&name, n), s.clone()));
            let told = task_trouble(&intent, &ReportedTasks::from([(NodeId(1), tasks.collect())]));
            told.get(&name).map(|t| (t.complete, t.reason().unwrap_or_default()))
        };
        use TaskState::{Complete, Failed, Running, Shutdown};
        let missing = status(Failed, "srv: no such file, next try in 2 s", None);
        let well = status(Running, "check failed 1 of 3 times: refused", Some(true));
        let held = TaskStatus {
            reason: Some(TaskReason::AwaitsData),
            ..status(Running, "waits", Some(true))
        };
        assert_eq!(sum(&[held]), Some((0, "web.1 on : waits".into())));
        let drains = status(Running, "draining", None);
        assert_eq!(sum(&[well.clone(), drains, status(Shutdown, "gone", None)]), None);
        let first = "web.2 on : srv: no such file, next try in 2 s".to_owned();
        assert_eq!(sum(&[well.clone(), missing.clone()]), Some((0, first.clone())));
        let sick = status(Running, "not healthy yet: refused", None);
        assert_eq!(
            sum(&[well, missing.clone(), missing.clone(), sick.clone()]),
            Some((0, format!("{first} (and 2 more)")))
        );
        assert_eq!(
            sum(&[sick, status(Complete, "exit status 0", None)]),
            Some((1, "web.1 on : not healthy yet: refused".into()))
        );
        // The fifth is not wanted there.
        let done = status(Complete, "", None);
        assert_eq!(sum(&vec![done; 5]), Some((4, String::new())));
    }
}
