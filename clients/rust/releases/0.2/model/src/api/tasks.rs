//! Requests and answers about tasks: what runs, and what an orchestrator is to run.

use super::{TaskIds, TaskRun};
use crate::ids::EndpointId;
use crate::ids::Name;
use crate::ids::NodeId;
use crate::spec::{Health, Limits, PortSpec, Resources, Restart, RunSpec};
use current::api::TaskState;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `PUT /v1/tasks/ID/status`: the orchestrator's report about a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TaskStatus {
    /// Current stage.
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
    /// Absolute path of the file with the task's output.
    #[serde(default)]
    pub log: Option<String>,
    /// Time when the task entered its stage, in seconds since 1970 by the node's clock. 0: unknown; netd then uses the
    /// time of the report.
    #[serde(default)]
    pub at: u64,
    /// Identity of a container. Release 0.1 refuses it, so netd drops it for a service without `run`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<Box<TaskRun>>,
}

/// Start of the message of a running task that fails its service's new health check and continues unchanged. The form
/// of reports between nodes has no room for another field.
const DECLINED: &str = "the new health check fails: ";

impl TaskStatus {
    /// Message of a task that continues although it fails a new health check.
    pub fn declined(why: &str) -> String {
        format!("{DECLINED}{why}")
    }

    /// Whether this reports a task that continues although it fails a new health check.
    pub fn is_declined(&self) -> bool {
        self.state == TaskState::Running && self.message.starts_with(DECLINED)
    }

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
            log: None,
            at: 0,
            run: None,
        }
    }
}

/// A line of `GET /v1/watch?resource=assignments`: all tasks that one runner should run on this node, sent again at
/// each change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Assignments {
    /// Revision of the cluster's configuration.
    pub revision: u64,
    /// Id of this node.
    pub node: NodeId,
    /// Tasks that should run on this node.
    pub tasks: Vec<Assignment>,
}

/// A task that this node should run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Assignment {
    /// Id of the task, `SERVICE.SLOT`, for example `web.1`. Also the id of its endpoint.
    pub id: EndpointId,
    /// Name of its service.
    pub service: Name,
    /// Slot of the service that it fills.
    pub slot: u32,
    /// Networks to attach it to. The default route uses the first one.
    pub networks: Vec<Name>,
    /// Command and arguments.
    pub command: Vec<String>,
    /// Environment variables with templates already expanded.
    pub env: BTreeMap<String, String>,
    /// Host name inside the task; null: the host's.
    pub hostname: Option<String>,
    /// Restart policy.
    pub restart: Restart,
    /// Health check that decides when it gets new flows. Default: it gets them when it listens on its published ports.
    pub health: Option<Health>,
    /// Time between SIGTERM and SIGKILL, in milliseconds.
    pub stop_grace_ms: u64,
    /// How long established flows may continue when the task is stopped, in milliseconds.
    pub drain_timeout_ms: u64,
    /// Generation of the service. A running task of another generation is replaced, unless it can serve this one
    /// unchanged.
    pub generation: u64,
    /// Distinguishes two services that had the same name one after the other; empty: not reported.
    #[serde(default)]
    pub identity: String,
    /// Published ports of the service. Null for a job, and from release 0.1; tasks of another generation are then
    /// always replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub published: Option<Vec<PortSpec>>,
    /// Labels of the service. They change without a new generation.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub labels: BTreeMap<String, String>,
    /// Resources that placement has reserved for the task.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub reserve: Resources,
    /// Resource limits, for the runner to enforce.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub limits: Limits,
    /// Image, user, mounts, secrets and the like, with templates already expanded.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub run: Box<RunSpec>,
    /// Present with an image. The runner then replaces `{{.Task.ID}}` in `env`, `hostname` and the mounts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ids: Option<Box<TaskIds>>,
}
