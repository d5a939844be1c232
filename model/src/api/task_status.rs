//! The status of a task, as the program that runs it reports it, and the history of such reports.
//!
//! A *slot* is one replica of a service, and a *run* is one start of a task in that slot.

use std::{borrow::Cow, collections::BTreeMap};

use serde::{Deserialize, Serialize};

use crate::{
    EndpointId, NodeId,
    api::{TaskRun, TaskState},
    reasons::{TaskReason, task_messages},
};

/// `PUT /v1/tasks/ID/status`: the orchestrator's report about a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TaskStatus {
    /// Current stage. netd takes a report for that of a new task if `restarts` has changed, if a stage before `running`
    /// follows an end, or if `running` follows `shutdown`.
    pub state: TaskState,
    /// Details for the user.
    #[serde(default)]
    pub message: String,
    /// Process id in the orchestrator's PID namespace.
    #[serde(default)]
    pub pid: Option<u32>,
    /// Number of restarts so far. A different number means a different task in the same slot.
    #[serde(default)]
    pub restarts: u32,
    /// Generation of the task that runs or is being created or stopped, from its assignment; 0: not reported.
    #[serde(default)]
    pub generation: u64,
    /// Result of the health check; null: no health check, or no success yet.
    #[serde(default)]
    pub health: Option<bool>,
    /// Whether the task has used up its restarts on this node. It is not started here again.
    #[serde(default)]
    pub exhausted: bool,
    /// Set if the task has failed at its start three times in a row: the restarts that count towards its limit. netd
    /// may then move it to another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attempts_of_failing_start: Option<u32>,
    /// Absolute path of the file with the task's output.
    #[serde(default)]
    pub log: Option<String>,
    /// Time when the task entered its stage, in seconds since 1970 by the node's clock. 0: unknown; netd then uses the
    /// time of the report.
    #[serde(default)]
    pub at: u64,
    /// Identity of a container. netd drops it for a service without `run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<Box<TaskRun>>,
    /// What `message` means. Test it with [`TaskStatus::has_reason`].
    ///
    /// The previous release refuses unknown keys here, so whatever carries a status carries its reason separately.
    #[serde(skip)]
    pub reason: Option<TaskReason>,
}

impl TaskStatus {
    /// A report of a state without details.
    pub fn of(state: TaskState) -> TaskStatus {
        TaskStatus {
            state,
            message: String::new(),
            pid: None,
            restarts: 0,
            generation: 0,
            health: None,
            exhausted: false,
            attempts_of_failing_start: None,
            log: None,
            at: 0,
            run: None,
            reason: None,
        }
    }

    /// Whether the task is in its state for `reason`. The message counts only if the report has no reason at all.
    pub fn has_reason(&self, reason: TaskReason) -> bool {
        match self.reason {
            Some(reported) => reported == reason,
            None => task_messages::task_message_means(&self.message, reason),
        }
    }

    /// Replaces the message, and drops the reason that belonged to the old one.
    pub fn replace_message(&mut self, message: impl Into<String>) {
        self.message = message.into();
        self.reason = None;
    }

    /// Whether this reports a task that continues although it fails a new health check.
    pub fn is_declined(&self) -> bool {
        self.state == TaskState::Running && self.has_reason(TaskReason::NewCheckFails)
    }

    /// Returns the key of this status in [`TaskHistory::reasons`].
    fn run_id(&self) -> &str {
        self.run.as_ref().map_or("", |run| run.id.as_str())
    }
}

/// The runs of a slot on one node, for a service with an image. Its key in a watch is `ID@NODE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskHistory {
    /// Id of the task, `SERVICE.SLOT`.
    pub id: EndpointId,
    /// `meta.id` of its service.
    pub service_id: String,
    /// Slot of the service.
    pub slot: u32,
    /// Id of the node.
    pub node: NodeId,
    /// Whether the slot should run on that node. The first of `runs` is then the current one.
    pub desired: bool,
    /// The last status of each run, the newest first.
    pub runs: Vec<TaskStatus>,
    /// Most runs to show for the slot on all nodes together; 0: not reported.
    #[serde(default)]
    pub limit: u32,
    /// What the messages of `runs` mean, by `run.id`. The empty key stands for the status without `run`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub reasons: BTreeMap<String, TaskReason>,
}

impl TaskHistory {
    /// Builds the field `reasons` for these runs.
    pub fn collect_reasons(runs: &[TaskStatus]) -> BTreeMap<String, TaskReason> {
        let mut reasons = BTreeMap::new();
        for status in runs {
            if let Some(reason) = status.reason {
                reasons.insert(status.run_id().to_owned(), reason);
            }
        }
        reasons
    }

    /// Returns one of `runs` with its reason filled in.
    pub fn with_reason<'a>(&self, status: &'a TaskStatus) -> Cow<'a, TaskStatus> {
        match self.reasons.get(status.run_id()) {
            Some(reason) => Cow::Owned(TaskStatus {
                reason: Some(*reason),
                ..status.clone()
            }),
            None => Cow::Borrowed(status),
        }
    }
}
