//! The socket of a runner, on which netd asks. One line of JSON opens a request, and one answers it.

use super::{Exec, TaskCheck};
use crate::EndpointId;
use serde::{Deserialize, Serialize};

/// The first line of a connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum RunnerRequest {
    /// Runs a command in a task. The answer is [`super::Done`]; then both sides send [`super::ExecFrame`]s.
    Exec { task: EndpointId, exec: Exec },
    /// Asks whether this node could start such a task. The answer is a [`super::CheckVerdict`].
    Check(Box<TaskCheck>),
}
