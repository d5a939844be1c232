//! The events and actions of a task's state machine.
//!
//! The supervisor passes each [`TaskEvent`] to the machine, and executes the [`TaskAction`]s that it returns. A
//! task's *endpoint* is its attachment to netd's networks: a namespace, addresses and a place in the balancer.

use std::{collections::BTreeMap, time::Duration};

use model::{
    ApiError, NodeId,
    api::{Assignment, EndpointCreate, TaskStatus},
    data_rules::FilesWait,
    reasons::TaskReason,
    replica_files::Expectation,
    spec::Health,
};
use serde::{Deserialize, Serialize};

use super::CheckRules;

/// A task assigned to this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskOrder {
    /// The node, as the cluster names it.
    pub(crate) node: NodeId,
    pub(crate) task: Assignment,
}

impl TaskOrder {
    /// The service's variables, and those that name the task.
    pub(crate) fn environment(&self) -> BTreeMap<String, String> {
        let mut env = self.task.env.clone();
        env.insert("NETD_SERVICE".into(), self.task.service.to_string());
        env.insert("NETD_SLOT".into(), self.task.slot.to_string());
        env.insert("NETD_NODE".into(), self.node.plain());
        env.insert("NETD_TASK".into(), self.task.id.to_string());
        env
    }

    /// Whether the service has asked for the right to change the task's network namespace.
    pub(super) fn configures_network(&self) -> bool {
        let run = &self.task.run;
        let mut added = run.cap_add.iter().map(|name| model::spec::linux::capability_name(name));
        let has_net_admin = added.any(|name| name == "ALL" || name == "CAP_NET_ADMIN");
        !run.host_network && (has_net_admin || self.task.details.host_access.privileged)
    }

    /// Whether `new` asks for the same task as `self`: on the same node and networks, and of the same generation.
    pub(super) fn is_same_task(&self, new: &TaskOrder) -> bool {
        self.node == new.node && self.task.generation == new.task.generation && self.task.networks == new.task.networks
    }
}

/// An input of the state machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TaskEvent {
    /// The task was assigned, or its assignment changed.
    Assigned(Box<TaskOrder>),
    /// The task is no longer assigned here.
    Unassigned,
    /// The host shuts down. No assignment follows.
    HostStops,
    /// netd is back: report again, and request the endpoint again.
    Reconnected,
    /// netd has created or confirmed the endpoint.
    Attached {
        /// Whether the running process, if any, is in the endpoint's namespace.
        same_netns: bool,
    },
    /// Attaching failed, with the reason.
    NotAttached(AttachFailure),
    /// The files that this assignment expects are there, or why its task must wait.
    FilesChecked(Box<TaskOrder>, Result<(), FilesObstacle>),
    /// Whether the task may start on its volumes and binds.
    DataChecked(Result<(), DataWait>),
    /// The start takes long.
    Delayed {
        why: String,
        /// What `why` means, if netd acts on it.
        reason: Option<TaskReason>,
        /// Another node should take the task if one can.
        move_away: bool,
    },
    /// The health check of the task's image. Comes before `Started`.
    ImageCheck(Option<Box<CheckRules>>),
    /// Its container was paused (`true`) or resumed.
    Paused(bool),
    Started {
        /// 0 if the process has exited already.
        pid: u32,
    },
    /// Starting failed, with the reason.
    NotStarted(String),
    /// The main process has exited, and `Exited` follows once its status is known.
    Exiting,
    /// The main process has exited. Its children may live on.
    Exited(ProcessEnd),
    /// The result of a probe.
    Probed {
        /// As in `TaskAction::Probe`.
        number: u32,
        answer: Result<(), String>,
    },
    /// No process of the task is left.
    NoProcessLeft,
    /// No node sends new flows to it, or netd has waited long enough.
    Drained,
    Detached,
    /// Detaching failed, with the reason.
    NotDetached(String),
    /// netd does not answer, so a task that wanted a new namespace was left attached.
    NotRenewed,
    /// netd's leases were read.
    Lease {
        /// Time since a leader confirmed the task; `None` if it is not listed.
        age: Option<Duration>,
    },
    /// A running task must start anew, for this reason.
    Interrupted(String),
    /// Time has passed.
    Tick,
}

/// Why a task got no endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AttachFailure {
    pub(crate) message: String,
    /// Set if the leader should try another node.
    pub(crate) reason: Option<TaskReason>,
}

impl AttachFailure {
    /// A failure of netd-run itself.
    pub(crate) fn local(message: impl Into<String>) -> Self {
        AttachFailure {
            message: message.into(),
            reason: None,
        }
    }
}

impl From<ApiError> for AttachFailure {
    fn from(error: ApiError) -> Self {
        AttachFailure {
            reason: TaskReason::of_attach_error(&error),
            message: error.message,
        }
    }
}

/// Why a task cannot start on its data yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DataWait {
    pub(crate) why: String,
    pub(crate) reason: TaskReason,
    /// Another node should take the task if one can.
    pub(crate) move_away: bool,
}

impl DataWait {
    pub(crate) fn new(why: String) -> DataWait {
        DataWait {
            why,
            reason: TaskReason::AwaitsData,
            move_away: false,
        }
    }
}

/// Why a task has not passed the check of its expected files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FilesObstacle {
    pub(crate) why: String,
    /// The task's mounts are the cause. They are not if files are gone, or cannot be examined.
    pub(crate) is_due_to_mounts: bool,
}

impl From<Box<FilesWait>> for FilesObstacle {
    fn from(wait: Box<FilesWait>) -> FilesObstacle {
        FilesObstacle {
            why: wait.to_string(),
            is_due_to_mounts: wait.files.kind != Expectation::Mounted,
        }
    }
}

/// How a process ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProcessEnd {
    /// A description for display.
    pub(crate) description: String,
    /// Its exit status, if it has a known one.
    pub(crate) code: Option<i32>,
    /// What `description` means, if netd or its clients act on it.
    pub(crate) reason: Option<TaskReason>,
}

impl ProcessEnd {
    pub(crate) fn succeeded(&self) -> bool {
        self.code == Some(0)
    }
}

/// A task found from a previous run of netd-run.
#[derive(Debug, Clone)]
pub(crate) struct AdoptedTask {
    /// The assignment that it ran.
    pub(crate) order: TaskOrder,
    /// Its process, if it still runs.
    pub(crate) pid: Option<u32>,
    /// Restarts so far.
    pub(crate) restarts: u32,
    /// Restarts that count towards the restart policy.
    pub(crate) recent: u32,
    /// Its namespace is there.
    pub(crate) attached: bool,
    /// The last reported health.
    pub(crate) health: Option<bool>,
    /// Its endpoint is being drained.
    pub(crate) draining: bool,
    /// The health check of its image.
    pub(crate) image_check: Option<CheckRules>,
    /// The final status, if the task must not restart here.
    pub(crate) done: Option<TaskStatus>,
}

/// Work that the state machine asks of the supervisor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TaskAction {
    /// Request the endpoint from netd. Answered by `Attached` or `NotAttached`.
    Attach(EndpointCreate),
    /// Check the files that this assignment expects. Answered by `FilesChecked`.
    CheckFiles(Box<TaskOrder>),
    /// Check that no other task is in the way on its volumes and binds. Answered by `DataChecked`.
    CheckData,
    /// Start the command in the endpoint's namespace. Answered by `Started` or `NotStarted`.
    Start {
        order: Box<TaskOrder>,
        /// To store in the task's record.
        restarts: u32,
    },
    /// Run a health probe. Answered by `Probed`.
    Probe {
        /// Echoed in the result.
        number: u32,
        health: Box<Health>,
    },
    /// Save the restart count and any final status in the task's record.
    SaveRecord {
        /// See [`AdoptedTask::recent`].
        recent: u32,
        /// See [`AdoptedTask::done`].
        done: Option<TaskStatus>,
    },
    /// Ask netd to drain the endpoint. Answered by `Drained`.
    Drain {
        /// How long established flows may go on, ms.
        timeout_ms: u64,
    },
    /// Send its stop signal.
    Terminate,
    /// SIGKILL to all that is left of it.
    Kill,
    /// Ask netd to remove the endpoint. Answered by `Detached`, `NotDetached` or `NotRenewed`.
    Detach,
    /// Report this status to netd.
    Report(TaskStatus),
    /// Nothing is left and nothing is wanted: drop the task and its record.
    Forget,
}
