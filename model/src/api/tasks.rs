//! Requests and answers about tasks: what runs, and what an orchestrator is to run.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{DockerNetwork, GenericResource, TaskIds};
use crate::ids::EndpointId;
use crate::ids::Name;
use crate::ids::NodeId;
use crate::spec::{
    BindOptions, DockerHealth, DriverOptions, Health, HostAccess, Limits, PortSpec, Resources, Restart, RunSpec,
};

/// Most tasks in an answer to `GET /v1/tasks`.
pub const MAX_TASKS: usize = 10_000;

/// Stage of a task's life, in order. A task has ended from `complete` on. The names are those of Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// The task is wanted, but has no node yet.
    New,
    /// The task has a node, which has not confirmed it yet.
    Assigned,
    /// The node has confirmed the task.
    Accepted,
    /// The node is creating the task's network namespace.
    Preparing,
    /// Everything is prepared; the task waits for something else.
    Ready,
    /// The command was started.
    Starting,
    /// The command runs.
    Running,
    /// The command ended with status 0 and is not restarted.
    Complete,
    /// The node stopped the task, because it should no longer run there.
    Shutdown,
    /// The command ended with an error, or its health check failed.
    Failed,
    /// The node could not start the task.
    Rejected,
    /// The node is gone.
    Orphaned,
}

impl TaskState {
    /// The state as users read it, such as `running`.
    pub fn word(self) -> &'static str {
        match self {
            TaskState::New => "new",
            TaskState::Assigned => "assigned",
            TaskState::Accepted => "accepted",
            TaskState::Preparing => "preparing",
            TaskState::Ready => "ready",
            TaskState::Starting => "starting",
            TaskState::Running => "running",
            TaskState::Complete => "complete",
            TaskState::Shutdown => "shutdown",
            TaskState::Failed => "failed",
            TaskState::Rejected => "rejected",
            TaskState::Orphaned => "orphaned",
        }
    }

    pub const ALL: [TaskState; 12] = [
        TaskState::New,
        TaskState::Assigned,
        TaskState::Accepted,
        TaskState::Preparing,
        TaskState::Ready,
        TaskState::Starting,
        TaskState::Running,
        TaskState::Complete,
        TaskState::Shutdown,
        TaskState::Failed,
        TaskState::Rejected,
        TaskState::Orphaned,
    ];

    pub fn is_end(self) -> bool {
        self >= TaskState::Complete
    }

    /// Whether the task ended otherwise than by success or on request.
    pub fn is_failure(self) -> bool {
        matches!(self, TaskState::Failed | TaskState::Rejected | TaskState::Orphaned)
    }

    /// Whether one task may change from this state to `next`. Reports may skip stages. No stage comes twice, and an
    /// ended task stays ended.
    pub fn may_become(self, next: TaskState) -> bool {
        use TaskState::{Accepted, Complete, Orphaned, Rejected, Running};
        match next {
            _ if self.is_end() => false,
            // A short command may start, run and end between two reports.
            Complete => self >= Accepted,
            Rejected => self < Running,
            Orphaned => true,
            _ => next > self,
        }
    }

    /// Whether a node may report this state of its tasks; managers set the other states.
    pub fn is_told_by_nodes(self) -> bool {
        !matches!(self, TaskState::New | TaskState::Assigned | TaskState::Orphaned)
    }
}

/// `PUT /v1/runners/NAME/status`: a runner's report about itself. It counts while the runner watches its assignments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RunnerStatus {
    /// Current faults, shown among the node's problems. netd keeps the first 8, and 500 characters of each.
    pub problems: Vec<String>,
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

/// A line of `GET /v1/watch?resource=assignments` for a runner that sends the header `netd-changes: true`: the difference
/// from the line before. The first line has all tasks, and so may any other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct AssignmentChanges {
    /// Revision of the cluster's configuration.
    pub revision: u64,
    /// Id of this node.
    pub node: NodeId,
    /// Tasks that are new, or whose assignment differs.
    pub changed: Vec<Assignment>,
    /// Ids of the tasks that should no longer run on this node.
    pub removed: Vec<EndpointId>,
}

impl AssignmentChanges {
    /// The header that asks for these lines. Without it, each line has all tasks.
    pub const HEADER: &str = "netd-changes";

    /// A line without any change.
    pub fn new(revision: u64, node: NodeId) -> Self {
        AssignmentChanges {
            revision,
            node,
            changed: Vec::new(),
            removed: Vec::new(),
        }
    }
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
    /// Networks to attach it to. The default route uses the first one that is not internal.
    pub networks: Vec<Name>,
    /// Networks of the node's Docker that its container joins too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub docker_networks: Vec<DockerNetwork>,
    /// Command and arguments.
    pub command: Vec<String>,
    /// Environment variables with templates already expanded.
    pub env: BTreeMap<String, String>,
    /// Host name inside the task; null: the host's.
    pub hostname: Option<String>,
    /// Restart policy.
    pub restart: Restart,
    /// Whether the delay between restarts stays the same, instead of doubling.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub constant_delay: bool,
    /// Health check that decides when it gets new flows. Default: it gets them when it listens on its published ports.
    pub health: Option<Health>,
    /// The health settings of a service from Docker's API. Completed by the image's, they replace `health`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub docker_health: Option<Box<DockerHealth>>,
    /// Whether containers follow Swarm: in their default host name, their pulls, and in staying after their end.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub swarm_containers: bool,
    /// With `swarm_containers`: most containers that a slot keeps, the current one included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history_limit: Option<u64>,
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
    /// Published ports of the service. Null for a job; tasks of another generation are then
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
    /// Further settings, which most tasks lack.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub details: Box<TaskDetails>,
}

/// Rare parts of an [`Assignment`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct TaskDetails {
    /// Name of the service for containers and their labels, if it has capitals.
    pub spelling: Option<String>,
    /// Variables of the image that the container does not get.
    pub unset_env: BTreeSet<String>,
    /// The entries of `run.hosts` that stand for the host. They end with the node's address.
    pub gateway_hosts: BTreeSet<String>,
    /// Reserved generic resources by kind. The runner chooses `count` of the `names` that no other task has.
    pub resources: BTreeMap<String, GenericResource>,
    /// Devices and privileges.
    #[serde(skip_serializing_if = "HostAccess::is_empty")]
    pub host_access: HostAccess,
    /// The kind of `resources` that has the GPUs which `host_access` counts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_kind: Option<String>,
    /// Further options for each of `run.mounts`. Empty if none has any.
    pub bind_options: Vec<BindOptions>,
    /// Driver options of its overlays. netd names the interfaces, and the runner sets their sysctls.
    pub network_options: BTreeMap<Name, DriverOptions>,
    /// Why the task must be rejected: one of its templates has failed.
    pub invalid: Option<String>,
    /// The task may run for so many ms after this node's last word from a leader. Only netd-run gets such tasks.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub stop_when_cut_off_ms: Option<u64>,
    /// Whether the task may take any time to pass its first health check.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub slow_start: bool,
    /// Namespaces that it shares with other services' tasks on this node.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub joins: crate::spec::JoinedNamespaces,
    /// User and group that own its tmpfs mounts, by target.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub tmpfs_owners: BTreeMap<String, [u32; 2]>,
    /// Present if the task writes to a named volume or a bind mount. It may change without a new generation.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub data_writer: Option<Box<super::DataWriter>>,
    /// Whether new unnamed volumes, and those that the image declares, must outlive the task. Only netd-run gets this.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub keeps_unnamed_volumes: bool,
    /// The unnamed volumes that the slot has already, by target. A change of them needs no new task.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub unnamed_volumes: BTreeMap<String, crate::register::UnnamedVolume>,
    /// The files that the task must not start without. Only netd-run gets this. A change of them needs no new task.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub expected_files: Vec<crate::replica_files::ExpectedFiles>,
    /// Whether the runner must record that the task starts on an empty volume or bind. A change needs no new task.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub records_origins: bool,
    /// The slot's task from before its update, which runs while this one waits for `expected_files`.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub former_task: Option<Box<Assignment>>,
    /// The restarts on the slot's former node that count towards its limit.
    #[serde(skip_serializing_if = "crate::defaults::is_default")]
    pub earlier_attempts: u32,
}

#[cfg(test)]
mod tests {
    use super::TaskState::{self, *};

    /// All pairs of states.
    #[test]
    fn no_way_but_the_allowed_ones() {
        let table: [(TaskState, &[TaskState]); 12] = [
            (
                New,
                &[
                    Assigned, Accepted, Preparing, Ready, Starting, Running, Shutdown, Failed, Rejected, Orphaned,
                ],
            ),
            (
                Assigned,
                &[
                    Accepted, Preparing, Ready, Starting, Running, Shutdown, Failed, Rejected, Orphaned,
                ],
            ),
            (
                Accepted,
                &[
                    Preparing, Ready, Starting, Running, Complete, Shutdown, Failed, Rejected, Orphaned,
                ],
            ),
            (
                Preparing,
                &[Ready, Starting, Running, Complete, Shutdown, Failed, Rejected, Orphaned],
            ),
            (
                Ready,
                &[Starting, Running, Complete, Shutdown, Failed, Rejected, Orphaned],
            ),
            (Starting, &[Running, Complete, Shutdown, Failed, Rejected, Orphaned]),
            (Running, &[Complete, Shutdown, Failed, Orphaned]),
            (Complete, &[]),
            (Shutdown, &[]),
            (Failed, &[]),
            (Rejected, &[]),
            (Orphaned, &[]),
        ];
        assert_eq!(table.map(|(s, _)| s), TaskState::ALL, "every state, in order");
        for (from, to) in table {
            let got: Vec<TaskState> = TaskState::ALL.into_iter().filter(|s| from.may_become(*s)).collect();
            assert_eq!(got, to, "from {from:?}");
        }
    }
}
