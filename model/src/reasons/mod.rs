//! Typed reasons, which let code decide without reading a message that was written for users.
//!
//! A reason travels beside its message. A runner may send only the message, and a stored history may have no more. A
//! task's missing reason is then derived from the text.
//!
//! Readers refuse unknown keys in a `TaskStatus`, so a task's reason is never part of that JSON. It travels in these
//! places instead:
//!
//! - from a runner to netd, in the header `netd-task-reason`;
//! - from a node to the leader, in `NodeReport.reasons`;
//! - to clients, in `TaskView.reason` and `TaskHistory.reasons`;
//! - on disk, under the top-level key `reasons` of netd's files, and as `done_reason` in netd-run's records.

pub mod hints;
pub mod obstacles;
pub mod problem_lines;
pub mod program_output;
pub mod task_messages;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use crate::ApiError;

/// Why a task is in its state. Later releases may add words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TaskReason {
    /// A host port that the task needs is in use.
    PortHeld,
    /// The node cannot enforce the task's network policy.
    CannotEnforce,
    /// The node waits for a copy of a pushed image.
    AwaitsPushedImage,
    /// The task may not use its volumes or binds yet.
    AwaitsData,
    /// The health check has failed, but not often enough for a verdict.
    CheckUndecided,
    /// The task fails its service's new health check, and keeps running under the old one.
    NewCheckFails,
    /// The task is stopped because it failed its health check.
    Unhealthy,
    /// The task finishes its connections before it stops.
    Draining,
    /// The container failed, and its exit status is the only known cause.
    ContainerExited,
    /// The process or container exited with status 0, but its restart policy wants it to run.
    ExitedSuccessfully,
    /// The node pulls the task's image from a registry.
    Pulling,
    /// A reason that this release does not know.
    #[serde(other)]
    Other,
}

impl TaskReason {
    /// The header of `PUT /v1/tasks/ID/status` that carries the reason. The body has no key for it.
    pub const HEADER: &str = "netd-task-reason";

    /// Returns the reason of a task whose endpoint netd has refused, if another node might accept the task.
    pub fn of_attach_error(error: &ApiError) -> Option<TaskReason> {
        if ErrorReason::PortHeld.matches(error) {
            Some(TaskReason::PortHeld)
        } else if ErrorReason::CannotEnforce.matches(error) {
            Some(TaskReason::CannotEnforce)
        } else {
            None
        }
    }
}

/// Why a backend gets no new flows. Later releases may add words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum BackendReason {
    /// Its node is down.
    NodeDown,
    /// It fails its health check.
    Unhealthy,
    /// It is not ready yet, without a known cause.
    Starting,
    /// Its network namespace cannot answer.
    Impaired,
    /// Its task has ended, but its node's netd is down and cannot report that.
    EndedUnreported,
    /// Any other reason.
    #[serde(other)]
    Other,
}

/// Why a service lacks tasks. Later releases may add words.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum FailingReason {
    /// The first missing task waits for the pull of its image.
    Pulling,
    /// The first missing task has failed, is unhealthy, or waits for something else.
    TaskFails,
    /// Any other reason, such as failed tasks of which no report is left.
    #[serde(other)]
    Other,
}

/// One line of [`ApiError::hint`], as [`hints::decode_hint_line`] classifies it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HintLine<'a> {
    /// A flag to add to the user's command.
    Flag { name: &'a str, value: Option<&'a str> },
    /// An argument to replace in the user's command.
    Substitution { new: &'a str, old: &'a str },
    /// A complete command, or advice.
    Text,
}

/// The values of [`ApiError::reason`] by which netd's own code decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorReason {
    /// A port is in use.
    PortHeld,
    /// The node cannot enforce an endpoint's network policy.
    CannotEnforce,
    /// A join token is malformed.
    BadToken,
    /// By one node's clock, another node's certificate has expired or is not valid yet.
    ClockSkew,
    /// A stream to another node could not be opened, for a cause other than the clocks.
    NodeUnreachable,
}

impl ErrorReason {
    /// Returns the word to pass to [`ApiError::because`].
    pub const fn as_str(self) -> &'static str {
        match self {
            ErrorReason::PortHeld => "port_held",
            ErrorReason::CannotEnforce => "cannot_enforce",
            ErrorReason::BadToken => "bad_token",
            ErrorReason::ClockSkew => "clock_skew",
            ErrorReason::NodeUnreachable => "node_unreachable",
        }
    }

    /// Whether `error` has this reason.
    pub fn matches(self, error: &ApiError) -> bool {
        error.reason == self.as_str()
    }
}

/// The kind in [`ApiError::about`] of a manager that could not be reached.
pub const UNREACHABLE_MANAGER: &str = "manager";

/// Whether a call failed on its way to a manager, which may be its destination or its relay.
pub fn is_manager_unreachable(error: &ApiError) -> bool {
    error
        .about
        .as_ref()
        .is_some_and(|about| about.kind == UNREACHABLE_MANAGER)
}

/// A way in which a node would serve a floating address only in part.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressPenalty {
    /// The named service answers only through a task on the address's holder, and the node has no ready one.
    NoReadyTask(String),
    /// The node does not apply the cluster's changes.
    AppliesNoChanges,
    /// The node does not reach some live node.
    BrokenTunnel,
    /// The node fails to reach several live nodes, and at least half of them.
    MostTunnelsBroken,
    /// A penalty that this release does not know, in the peer's words.
    Other(String),
}
