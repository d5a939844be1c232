//! The socket of a runner, on which netd asks. One line of JSON opens a request, and one answers it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Exec, TaskCheck};
use crate::{ApiError, EndpointId};

/// Longest request or answer on a runner's socket, in bytes.
pub const MAX_RUNNER_LINE: usize = 2 << 20;

/// The socket of a runner. `run_dir` is the folder of netd's own socket.
pub fn runner_socket(run_dir: &Path, runner: &str) -> PathBuf {
    run_dir.join(format!("runners/{runner}.sock"))
}

/// The first line of a connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum RunnerRequest {
    /// Runs a command in a task. The answer is [`super::Done`]; then both sides send [`super::ExecFrame`]s.
    Exec { task: EndpointId, exec: Exec },
    /// Asks whether this node could start such a task. The answer is a [`super::CheckAnswer`].
    Check(Box<TaskCheck>),
}

/// The runner's first line.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunnerAnswer<T> {
    Ok(T),
    Error(ApiError),
}
