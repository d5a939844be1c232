//! Removes running containers that no task supervises, before another container starts on data.
//!
//! Such a container remains if its start was given up while dockerd hung, or if its record was lost. The data guard
//! sees only tasks, and the sweep, which removes these containers too, may come after the next start.

use serde_json::json;

use super::{
    engine::{Engine, OWNER_LABEL},
    sweep::ListedContainer,
};
use crate::docker::{DockerError, escape};

impl Engine {
    /// Removes this netd-run's running or paused containers that no task claims.
    pub(super) async fn remove_strays(&self) -> Result<(), DockerError> {
        let filter = json!({
            "label": [format!("{OWNER_LABEL}={}", self.shared.owner)],
            "status": ["running", "paused"],
        });
        let path = format!("/containers/json?filters={}", escape(&filter.to_string()));
        let listed: Vec<ListedContainer> = self.docker.get(&path).await?;

        for name in listed.iter().filter_map(ListedContainer::task_name) {
            if self.is_claimed(&name) {
                continue;
            }

            // The list learns of an end a moment late, and an ended container may belong to the history.
            let is_running = match self.container_state(&name).await {
                Err(e) if e.has_status(404) => false,
                state => state?.pid != 0,
            };
            if is_running {
                tracing::warn!("removing {name}, which runs without a task");
                self.remove(&name).await?;
            }
        }
        Ok(())
    }
}
