//! The socket of a runner, on which netd asks. One line of JSON opens a request, and one answers it.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Exec, TaskCheck};
use crate::{ApiError, EndpointId, spec::Health};

/// Longest request or answer on a runner's socket, in bytes.
pub const MAX_RUNNER_LINE: usize = 2 << 20;

/// The socket of a runner. `run_dir` is the folder of netd's own socket.
pub fn runner_socket(run_dir: &Path, runner: &str) -> PathBuf {
    run_dir.join(format!("runners/{runner}.sock"))
}

/// Holds a [`ContainerHealth`] in JSON for each container that netd-run checks, under the container's name.
pub fn container_health_folder(run_dir: &Path) -> PathBuf {
    run_dir.join("health")
}

/// A container's health check and its results.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerHealth {
    pub check: Health,
    /// 0: not set.
    pub start_interval_ms: u64,
    pub status: ContainerHealthStatus,
    /// Consecutive failures that count.
    pub failing_streak: u32,
    /// The last probes, the oldest first.
    pub log: Vec<ProbeRun>,
}

/// Docker's words for a container's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerHealthStatus {
    Starting,
    Healthy,
    Unhealthy,
}

/// One execution of a health check. Times are in milliseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRun {
    pub start_ms: u64,
    pub end_ms: u64,
    /// -1 if the command did not start, or did not end in time.
    pub exit_code: i32,
    pub output: String,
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
