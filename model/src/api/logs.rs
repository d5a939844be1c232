//! Requests and answers about the output of tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{EndpointId, NodeId};

/// `POST /v1/services/NAME/logs` and `POST /v1/tasks/ID/logs`: the output of tasks on all nodes, one piece at a time.
/// The answer is a `Logs`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct LogsRequest {
    /// Number of last lines to return of each task. Default: all that the node still has. Ignored for a task that
    /// `after` names. Repeat it while the answers have `more`.
    pub tail: Option<u64>,
    /// Return lines written at this time or later, in milliseconds since 1970 by each node's clock. Lines without a
    /// known time count as written when their log was last changed. Ignored for a task that `after` names.
    pub since_ms: Option<u64>,
    /// With `tail`: take the last lines written before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail_before_ms: Option<u64>,
    /// `after` of the previous answer: return only what follows it. Empty in the first request.
    pub after: LogCursor,
    /// Hold back a last line that has no line end yet, because its task may still be writing it.
    pub follow: bool,
}

/// End of the last piece, by node and task.
pub type LogCursor = BTreeMap<NodeId, BTreeMap<EndpointId, LogPosition>>;

/// Position in a task's log. Only the task's node can interpret it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LogPosition {
    /// Identifies the file, since logs are rotated.
    pub cut: u64,
    /// Offset in that file, bytes.
    pub at: u64,
}

/// A line of a task's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LogLine {
    /// Id of the task.
    pub task: EndpointId,
    /// Id of its node.
    pub node: NodeId,
    /// Host name of its node.
    pub hostname: String,
    /// Time of writing, in milliseconds since 1970 by the node's clock, accurate to a few milliseconds; null: unknown.
    #[serde(default)]
    pub at_ms: Option<u64>,
    /// Text without its line end. Bytes that are not UTF-8 are replaced by U+FFFD.
    pub line: String,
    /// Whether a container wrote it to its standard error.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub stderr: bool,
}

/// A piece of the output of some tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Logs {
    /// Lines. Those of one task are in order; lines of different tasks are not sorted.
    pub lines: Vec<LogLine>,
    /// Position to send as `after` in the next request.
    pub after: LogCursor,
    /// Whether more output is available already.
    pub more: bool,
    /// Tasks whose logs cannot be read, each with the reason.
    pub problems: Vec<String>,
    /// Those of `problems` that only say that a task has no log yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_log: Vec<String>,
}

impl Logs {
    /// Removes the problems that only say that a task has no log yet.
    pub fn ignore_tasks_without_log(&mut self) {
        let mut without_log = std::mem::take(&mut self.without_log);
        without_log.sort();

        self.problems
            .retain(|problem| without_log.binary_search(problem).is_err());
    }
}
