//! Reads the settings of the engine that `netctl doctor` gives advice on.

use model::{ApiError, Code, api::EngineSettings};
use serde_json::Value;

use crate::docker::Docker;

/// Asks dockerd itself, because flags and reloads make daemon.json an unreliable source.
pub(crate) async fn read_settings(docker: &Docker) -> Result<EngineSettings, ApiError> {
    let info: Value = docker.get("/info").await.map_err(|e| {
        let message = format!("cannot read Docker's settings: {e}");
        ApiError::new(Code::Unavailable, message, "systemctl status docker")
    })?;

    // A swarm's node that is locked, or has lost its managers, has another state than `active`.
    let swarm_state = info["Swarm"]["LocalNodeState"].as_str().unwrap_or_default();
    Ok(EngineSettings {
        has_live_restore: info["LiveRestoreEnabled"] == true,
        is_in_swarm: !matches!(swarm_state, "" | "inactive"),
    })
}
