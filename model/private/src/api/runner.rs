//! Requests on the socket of a runner.

use released_model::{
    EndpointId,
    api::{Exec, TaskCheck},
};
use serde::{Deserialize, Serialize};

use super::DataSearch;

/// The first line of a connection. The released enum is frozen at the first two requests.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum RunnerRequest {
    /// Runs a command in a task. The answer is [`super::Done`]; then both sides send [`super::ExecFrame`]s.
    Exec { task: EndpointId, exec: Exec },
    /// Asks whether this node could start such a task. The answer is a [`super::CheckAnswer`].
    Check(Box<TaskCheck>),
    /// Asks netd-run for the node's data. The answer is a [`super::NodeData`].
    Data { search: DataSearch },
}
