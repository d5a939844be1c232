//! Describes the engine to netd: its version, labels, plug-ins, generic resources and runtimes, and the host's devices.
//!
//! The leader uses the description to place each task on a node that has what the task needs.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::api::{Done, EngineDescription};
use netd_client::Client;
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::{
    engine::Engine,
    gpus::HostGpus,
    host_devices::{self, DeviceWatch},
    runtime::EngineInfo,
};
use crate::docker::with_timeout;

/// The same interval as Swarm's. `GET /info` is costly, since dockerd executes several programs for it.
const REPORT_INTERVAL: Duration = Duration::from_secs(20);
const INFO_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause while dockerd or netd is away.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// A part of the answer to `GET /info`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Info {
    #[serde(flatten)]
    engine: EngineInfo,
    labels: Option<Vec<String>>,
    plugins: BTreeMap<String, Option<BTreeSet<String>>>,
    generic_resources: Option<Vec<Value>>,
}

impl Info {
    /// Builds the description, and a watch that fires when the host's devices change. Blocks.
    fn into_description(self) -> (EngineDescription, DeviceWatch) {
        let mut engine = EngineDescription::default();
        engine.runtimes = self.engine.task_runtimes().cloned().collect();
        engine.remaps_users = self.engine.remaps_users();
        engine.version = self.engine.server_version;
        let labels = self.labels.iter().flatten().filter_map(|label| label.split_once('='));
        engine.labels = labels.map(|(key, value)| (key.into(), value.into())).collect();
        engine.plugins = self
            .plugins
            .into_iter()
            .filter_map(|(kind, names)| Some((kind, names?)))
            .collect();

        for entry in self.generic_resources.iter().flatten() {
            let spec = entry.get("NamedResourceSpec").unwrap_or(&entry["DiscreteResourceSpec"]);
            let Some(kind) = spec["Kind"].as_str() else {
                continue;
            };
            // A discrete resource has a count as its value. A named one has its name, and counts once.
            let count = spec["Value"].as_u64().unwrap_or(u64::from(spec["Value"].is_string()));
            let resource = engine.resources.entry(kind.to_owned()).or_default();
            resource.count = resource.count.saturating_add(count);
            resource.names.extend(spec["Value"].as_str().map(str::to_owned));
        }

        let watch = host_devices::add_to_description(&mut engine, &self.engine.cdi_folders.unwrap_or_default());
        HostGpus::read(engine.cdi_devices.iter().cloned()).add_to_description(&mut engine);
        (engine, watch)
    }
}

impl Engine {
    /// Returns `None` if Docker is not installed or does not answer.
    async fn describe(&self) -> Option<(EngineDescription, DeviceWatch)> {
        if !self.docker.is_installed() {
            return None;
        }
        let info = with_timeout(INFO_TIMEOUT, self.docker.get::<Info>("/info"))
            .await
            .ok()?;
        spawn_blocking(|| info.into_description()).await.ok()
    }

    /// Sends the description to netd, for ever. An unchanged one is repeated, since a restarted netd has
    /// forgotten it.
    pub(crate) async fn report_description(self, netd: Client) {
        let mut logged_refusal = None;
        loop {
            let Some((description, devices)) = self.describe().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };

            let pause = match netd.put::<Done>("/v1/engine", &description).await {
                Ok(_) => REPORT_INTERVAL,
                Err(e) if !e.retryable => {
                    if logged_refusal.as_ref() != Some(&e.message) {
                        logged_refusal = Some(e.message.clone());
                        tracing::warn!("netd does not take the description of Docker's engine: {e}");
                    }
                    REPORT_INTERVAL
                }
                _ => RETRY_DELAY,
            };

            // A change of the host's devices cuts the pause short.
            let _ = timeout(pause, devices.changed()).await;
        }
    }
}
