//! Ends containers that run without Docker's knowledge.
//!
//! If dockerd dies between starting a container and recording that, it later takes the container for never started.
//! The container's processes do not always end when dockerd returns, and a removal then leaves them running.

use std::fs;

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::Value;

/// Hexadecimal digits in a container's full id. A shorter string could match the cgroups of other processes.
const CONTAINER_ID_LENGTH: usize = 64;

/// Kills the processes of a container, if Docker believes that it never started.
///
/// `inspected` is Docker's description of the container, which is about to be removed.
pub(super) fn kill_processes(inspected: &Value) {
    let id = inspected["Id"].as_str().unwrap_or_default();
    if inspected["State"]["Status"] != "created" || id.len() != CONTAINER_ID_LENGTH {
        return;
    }

    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        // Both cgroup drivers name the cgroup after the id.
        if fs::read_to_string(format!("/proc/{pid}/cgroup")).is_ok_and(|cgroups| cgroups.contains(id)) {
            tracing::warn!(
                pid,
                "killing a process of container {id:.12}, which Docker takes for never started"
            );
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
}
