//! Attaches a container's namespace before its first instruction.
//!
//! Docker 28 calls `Join` when the namespace exists. Docker 20.10 calls it earlier, and makes no call afterwards. There
//! the driver waits for the namespace, and holds the container until netd has attached it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use model::{
    ApiError,
    api::{EndpointRemoved, EndpointView},
};
use serde_json::json;
use tokio::time::sleep;

use crate::{
    driver::{Driver, describe, interrupted, patiently},
    sandbox::Sandbox,
    store::{Endpoint, Stage, age},
};

/// Poll interval for the namespace. Docker runs a dozen programs between mounting it and starting the container.
const POLL: Duration = Duration::from_millis(2);
/// A start that takes longer has probably failed, and is polled once a second.
const SLOW_START: Duration = Duration::from_secs(120);

pub(crate) async fn begin(driver: &Arc<Driver>, id: String, sandbox: PathBuf) -> Result<(), ApiError> {
    driver
        .store
        .update(&id, |e| (e.stage, e.sandbox) = (Stage::Joining, sandbox))?;
    let endpoint = joining(driver, &id).ok_or_else(|| interrupted(&format!("endpoint {id}")))?;
    if Sandbox::find(&endpoint.sandbox).is_none() {
        driver.sync_docker.notify_one();
        tokio::spawn(attach_at_start(driver.clone(), id));
        return Ok(());
    }
    let attached = patiently(|| attach(driver, &id, &endpoint)).await;
    finish(
        driver,
        &id,
        if attached.is_ok() {
            Stage::Joined
        } else {
            Stage::Deleted
        },
    )?;
    attached.map(drop)
}

/// Continues the starts that an earlier driver left unfinished, and so releases the containers that it held.
pub(crate) fn resume(driver: &Arc<Driver>) {
    for id in driver.store.read(|state| state.endpoints.clone()).into_keys() {
        tokio::spawn(attach_at_start(driver.clone(), id));
    }
}

async fn attach_at_start(driver: Arc<Driver>, id: String) {
    let (endpoint, sandbox) = loop {
        let Some(endpoint) = joining(&driver, &id) else { return };
        match Sandbox::find(&endpoint.sandbox) {
            Some(sandbox) => break (endpoint, sandbox),
            None if age(endpoint.since) < SLOW_START => sleep(POLL).await,
            None => sleep(Duration::from_secs(1)).await,
        }
    };
    sandbox.hold().await;
    let attached = patiently(|| attach(&driver, &id, &endpoint)).await;
    // No await from here on, or two networks of one container could each leave the release to the other.
    if !others_join(&driver, &id, &endpoint.sandbox) {
        sandbox.release();
    }
    if let Err(e) = finish(&driver, &id, Stage::Joined).and(attached) {
        tracing::warn!(
            "endpoint {id} was not ready when its container started: {}",
            describe(&e)
        );
    }
}

fn joining(driver: &Driver, id: &str) -> Option<Endpoint> {
    driver.store.endpoint(id).filter(|e| e.stage == Stage::Joining)
}

fn others_join(driver: &Driver, id: &str, sandbox: &Path) -> bool {
    let joins = |e: &Endpoint| e.stage == Stage::Joining && e.sandbox == sandbox;
    driver
        .store
        .read(|state| state.endpoints.iter().any(|(other, e)| other != id && joins(e)))
}

fn finish(driver: &Driver, id: &str, stage: Stage) -> Result<(), ApiError> {
    let saved = driver.store.update(id, |e| e.stage = stage);
    driver.sync_docker.notify_one();
    driver.sync_netd.notify_one();
    saved
}

pub(crate) async fn attach(driver: &Driver, id: &str, endpoint: &Endpoint) -> Result<EndpointView, ApiError> {
    let body = json!({
        "network": endpoint.network,
        "netns": endpoint.sandbox,
        "address": endpoint.address,
        "service": endpoint.service,
        "docker": true,
    });
    driver.netd.put(&format!("/v1/endpoints/{id}"), &body).await
}

pub(crate) async fn detach(driver: &Driver, id: &str) -> Result<EndpointRemoved, ApiError> {
    driver.netd.delete(&format!("/v1/endpoints/{id}")).await
}
