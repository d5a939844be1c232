//! Has netd attach a container's network namespace (its *sandbox*) before the container's command starts.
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
    docker_sync,
    driver::{Driver, describe_error, missing_record, with_retries},
    sandbox::Sandbox,
    store::{Endpoint, Stage, age},
};

/// Poll interval for the namespace. Docker runs a dozen programs between mounting it and starting the container.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A start that takes longer has probably failed, and is polled at [`SLOW_POLL_INTERVAL`].
const SLOW_START: Duration = Duration::from_secs(120);
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Handles `Join`. Attaches the endpoint `id` at once if the namespace exists, and otherwise in the background.
///
/// Returns netd's view of the endpoint if it is attached already.
pub(crate) async fn begin(
    driver: &Arc<Driver>,
    id: String,
    sandbox: PathBuf,
) -> Result<Option<EndpointView>, ApiError> {
    driver.store.update(&id, |endpoint| {
        endpoint.stage = Stage::Joining;
        endpoint.sandbox = sandbox;
    })?;
    let endpoint = joining_endpoint(driver, &id).ok_or_else(|| missing_record(&format!("endpoint {id}")))?;

    if Sandbox::find(&endpoint.sandbox).is_none() {
        tokio::spawn(attach_at_start(driver.clone(), id.clone()));
        docker_sync::fetch_name(driver, &id, &endpoint).await;
        return Ok(None);
    }

    let (attached, ()) = tokio::join!(
        with_retries(|| attach(driver, &id, &endpoint)),
        docker_sync::fetch_name(driver, &id, &endpoint),
    );
    // dockerd gets the error and gives up the start, so a failed endpoint is removed instead of retried.
    let stage = if attached.is_ok() {
        Stage::Joined
    } else {
        Stage::Deleted
    };
    finish(driver, &id, stage)?;
    attached.map(Some)
}

/// Continues the starts that an earlier driver left unfinished, and so releases the containers that it held.
pub(crate) fn resume(driver: &Arc<Driver>) {
    // `attach_at_start` returns at once for an endpoint that is not joining.
    for id in driver.store.read(|state| state.endpoints.clone()).into_keys() {
        tokio::spawn(attach_at_start(driver.clone(), id));
    }
}

/// Waits for the namespace, and attaches it while the container is held. `netd_sync` retries a failed attachment.
async fn attach_at_start(driver: Arc<Driver>, id: String) {
    let (endpoint, sandbox) = loop {
        let Some(endpoint) = joining_endpoint(&driver, &id) else {
            return;
        };
        match Sandbox::find(&endpoint.sandbox) {
            Some(sandbox) => break (endpoint, sandbox),
            None if age(endpoint.since) < SLOW_START => sleep(FAST_POLL_INTERVAL).await,
            None => sleep(SLOW_POLL_INTERVAL).await,
        }
    };

    sandbox.hold().await;
    let attached = with_retries(|| attach(&driver, &id, &endpoint)).await;

    // A container has one such task for each of its networks, and the last one to finish releases it. The runtime has
    // one thread, so without an await before `finish`, two tasks cannot each leave the release to the other.
    if !is_other_endpoint_joining(&driver, &id, &endpoint.sandbox) {
        sandbox.release();
    }
    // `Join` has already succeeded, so the endpoint counts as joined even after a failure, and is retried.
    if let Err(e) = finish(&driver, &id, Stage::Joined).and(attached) {
        tracing::warn!(
            "endpoint {id} was not ready when its container started: {}",
            describe_error(&e)
        );
    }
}

fn joining_endpoint(driver: &Driver, id: &str) -> Option<Endpoint> {
    driver
        .store
        .endpoint(id)
        .filter(|endpoint| endpoint.stage == Stage::Joining)
}

fn is_other_endpoint_joining(driver: &Driver, id: &str, sandbox: &Path) -> bool {
    driver.store.read(|state| {
        state
            .endpoints
            .iter()
            .any(|(other_id, other)| other_id != id && other.stage == Stage::Joining && other.sandbox == sandbox)
    })
}

/// Records the result of a join, and wakes both background loops.
fn finish(driver: &Driver, id: &str, stage: Stage) -> Result<(), ApiError> {
    let saved = driver.store.update(id, |endpoint| endpoint.stage = stage);
    driver.sync_docker.notify_one();
    driver.sync_netd.notify_one();
    saved
}

/// Creates the endpoint in netd, which adds the interface to the namespace.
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
