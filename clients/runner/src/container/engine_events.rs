//! Follows the engine's events: pauses and removals of containers, and reloads of its configuration.
//!
//! The supervisor takes a paused container out of load balancing. A reload invalidates the cached `GET /info`.

use std::time::Duration;

use netd_support::sync::watch;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    engine::{Engine, OWNER_LABEL},
    sweep::ListedContainer,
};
use crate::docker::{DockerError, Method, escape};

const RECONNECT_DELAY: Duration = Duration::from_secs(1);

impl Engine {
    /// Follows Docker's events for ever. Connects only while this netd-run uses the engine.
    pub(crate) async fn follow_events(self) {
        loop {
            let has_info = self.state().info.is_some();
            if has_info || !self.state().claimed.is_empty() {
                if let Err(e) = self.read_events().await {
                    tracing::debug!("Docker's events have ended: {e}");
                }
                // dockerd may come back with other settings.
                self.state().info = None;
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    /// The names of the paused containers.
    pub(crate) fn paused(&self) -> watch::Receiver<Vec<String>> {
        self.shared.paused.subscribe()
    }

    /// Handles the events of one connection, until it ends.
    async fn read_events(&self) -> Result<(), DockerError> {
        let filter = json!({"event": ["pause", "unpause", "destroy", "reload"]});
        let path = format!("/events?filters={}", escape(&filter.to_string()));
        let mut events = self.docker.stream(Method::GET, &path, &[]).await?;
        // Listing after subscribing leaves no gap in which a pause could be missed.
        self.refresh_paused().await?;

        while let Some(line) = events.line().await? {
            let event: Value = serde_json::from_slice(&line).unwrap_or_default();
            if event["Action"] == "reload" {
                self.state().info = None;
            } else if event["Action"] == "destroy" {
                // The holder may have become the last container of a volume.
                if event["Type"] == "container" && self.state().has_holder {
                    self.request_sweep();
                }
            } else if let Some(name) = event["Actor"]["Attributes"]["name"].as_str() {
                let is_paused = event["Action"] == "pause" && self.state().claimed.contains(name);
                self.shared.paused.send_modify(|names| {
                    names.retain(|other| other != name);
                    if is_paused {
                        names.push(name.to_owned());
                    }
                });
            }
        }
        Ok(())
    }

    async fn refresh_paused(&self) -> Result<(), DockerError> {
        let filter = json!({"label": [format!("{OWNER_LABEL}={}", self.shared.owner)], "status": ["paused"]});
        let path = format!("/containers/json?filters={}", escape(&filter.to_string()));
        let listed: Vec<ListedContainer> = self.docker.get(&path).await?;
        let names = listed.iter().filter_map(ListedContainer::task_name);
        self.shared.paused.send_replace(names.collect());
        Ok(())
    }
}
