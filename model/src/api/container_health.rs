//! The results of containers' health checks, which netd-run writes to files.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::spec::Health;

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
