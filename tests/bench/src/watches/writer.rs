//! Creates, changes and removes services in turn. It touches each once, so no two changes can merge into one line.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use lab::Host;
use model::{ApiError, Code, api::ServiceInfo};
use netd_client::Client;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

use super::LIMIT;

const PAUSE: Duration = Duration::from_millis(25);
/// Requests at once while the first services are created.
const FILLERS: usize = 16;

/// A service's name, and the value of its label `step`; `None`: it is removed.
pub(super) type Change = (String, Option<String>);

/// The path of the `n`th service that never changes.
pub(super) fn untouched(n: usize) -> String {
    format!("/v1/services/s{}", 3 * n)
}

#[derive(Clone)]
pub(super) struct Writer {
    client: Client,
    filled: usize,
    services: usize,
    step: usize,
}

impl Writer {
    pub(super) async fn fill(client: Client, services: usize) -> anyhow::Result<Writer> {
        let mut fillers = JoinSet::new();
        for first in 0..FILLERS {
            let client = client.clone();
            fillers.spawn(async move {
                for n in (first..services).step_by(FILLERS) {
                    create(&client, &format!("/v1/services/s{n}"), "none").await?;
                }
                anyhow::Ok(())
            });
        }
        fillers.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
        Ok(Writer {
            client,
            filled: services,
            services,
            step: 0,
        })
    }

    pub(super) fn services(&self) -> usize {
        self.services
    }

    /// Writes while `load` runs. Returns its result and the changes, once `host` has them all.
    pub(super) async fn during<T>(
        &mut self,
        host: &Host,
        load: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(T, Vec<Change>)> {
        let stop = Arc::new(AtomicBool::new(false));
        let writing = tokio::spawn(self.clone().write_until(stop.clone()));
        let result = load.await;
        stop.store(true, Ordering::Relaxed);
        let result = result?;
        let (writer, changes) = writing.await??;
        *self = writer;
        let (last, _) = changes.last().context("nothing was written")?;
        lab::time_until("the last change", LIMIT, || {
            Ok(host.netctl(&format!("service inspect {last}"))?.success())
        })?;
        Ok((result, changes))
    }

    /// The last change creates a service.
    async fn write_until(mut self, stop: Arc<AtomicBool>) -> anyhow::Result<(Writer, Vec<Change>)> {
        let mut changes = Vec::new();
        while !stop.load(Ordering::Relaxed) || self.step % 3 != 1 {
            let (change, start) = (self.next_change(), Instant::now());
            while let Err(e) = apply(&self.client, &change).await {
                ensure!(start.elapsed() < LIMIT, "cannot write {change:?}: {e}");
                sleep(PAUSE).await;
            }
            changes.push(change);
            sleep(PAUSE).await;
        }
        Ok((self, changes))
    }

    fn next_change(&mut self) -> Change {
        let step = self.step;
        self.step += 1;
        match step % 3 {
            1 if step < self.filled => (format!("s{step}"), Some(step.to_string())),
            2 if step < self.filled => {
                self.services -= 1;
                (format!("s{step}"), None)
            }
            _ => {
                self.services += 1;
                (format!("new{step}"), Some(step.to_string()))
            }
        }
    }
}

async fn create(client: &Client, path: &str, step: &str) -> Result<IgnoredAny, ApiError> {
    client
        .put(path, &json!({ "networks": ["wide"], "labels": { "step": step } }))
        .await
}

/// Reads first, since an attempt that got no answer may have taken effect.
async fn apply(client: &Client, (name, step): &Change) -> Result<IgnoredAny, ApiError> {
    let path = format!("/v1/services/{name}");
    let present = match client.get::<ServiceInfo>(&path).await {
        Err(e) if e.code == Code::NotFound => None,
        answer => Some(answer?.service),
    };
    match (present, step) {
        (None, Some(step)) => create(client, &path, step).await,
        (Some(_), None) => client.delete(&path).await,
        (Some(mut service), Some(step)) if service.spec.labels.get("step") != Some(step) => {
            service.spec.labels.insert("step".into(), step.clone());
            client
                .post(
                    &format!("{path}/update"),
                    &json!({ "spec": service.spec, "seen": service.changed }),
                )
                .await
        }
        _ => Ok(IgnoredAny),
    }
}
