//! Follows the engine's events: pauses of containers, and reloads of its configuration.

use std::time::Duration;

use netd_sync::watch;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    engine::{Engine, OWNER_LABEL},
    sweep::Listed,
};
use crate::docker::{DockerError, Method, escape};

const RECONNECT: Duration = Duration::from_secs(1);

impl Engine {
    /// Runs for ever. Connects only to an engine that is in use.
    pub(crate) async fn follow_events(self) {
        loop {
            let has_info = self.state().info.is_some();
            if has_info || !self.state().claimed.is_empty() {
                if let Err(e) = self.read_events().await {
                    tracing::debug!("Docker's events have ended: {e}");
                }
                // It may come back with other settings.
                self.state().info = None;
            }
            sleep(RECONNECT).await;
        }
    }

    /// The names of the paused containers.
    pub(crate) fn paused(&self) -> watch::Receiver<Vec<String>> {
        self.shared.paused.subscribe()
    }

    async fn read_events(&self) -> Result<(), DockerError> {
        let filter = json!({"event": ["pause", "unpause", "reload"]});
        let path = format!("/events?filters={}", escape(&filter.to_string()));
        let mut events = self.docker.stream(Method::GET, &path, &[]).await?;
        self.list_paused().await?;
        while let Some(line) = events.line().await? {
            let event: Value = serde_json::from_slice(&line).unwrap_or_default();
            if event["Action"] == "reload" {
                self.state().info = None;
            } else if let Some(name) = event["Actor"]["Attributes"]["name"].as_str() {
                let is_paused = event["Action"] == "pause" && self.state().claimed.contains_key(name);
                self.shared.paused.send_modify(|names| {
                    names.retain(|other| other != name);
                    names.extend(is_paused.then(|| name.to_owned()));
                });
            }
        }
        Ok(())
    }

    async fn list_paused(&self) -> Result<(), DockerError> {
        let filter = json!({"label": [format!("{OWNER_LABEL}={}", self.shared.owner)], "status": ["paused"]});
        let path = format!("/containers/json?filters={}", escape(&filter.to_string()));
        let listed: Vec<Listed> = self.docker.get(&path).await?;
        let names = listed.iter().filter_map(Listed::task_name);
        self.shared.paused.send_replace(names.collect());
        Ok(())
    }
}
