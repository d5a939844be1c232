//! Removes the pushed images that no service names any more, and keeps the others [pinned](pins).
//!
//! netctl uploads such images to the cluster without a registry. Each version has a tag of its own, so they would
//! pile up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{api::ServiceInfo, problem::Problem, pushed_image};
use netd_client::Client;
use tokio::time::{Instant, sleep};

use super::{inventory::list_pushed_tags, pins};
use crate::{
    container::Engine,
    docker::{Docker, DockerError, escape},
};

/// How often the images are scanned within the time for which an unused one is kept.
const SCANS_PER_PERIOD: u32 = 24;
/// Bounds how long a pin is missing after a prune of containers, or outlasts the need for its image.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// How soon a scan follows a failure to pin an image.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Removes each image once it has been unused for `keep`. Runs for ever. A restart of netd-run resets those times.
pub(crate) async fn remove_unused(engine: Engine, netd: Client, keep: Duration) {
    let docker = engine.docker();
    let interval = (keep / SCANS_PER_PERIOD).clamp(Duration::from_secs(1), MAX_SCAN_INTERVAL);
    let mut unused_since = BTreeMap::new();
    loop {
        wait_for_scan(&engine, interval).await;
        // The host may have no Docker. Its outage is a problem of its own where it matters.
        let Ok(present) = list_pushed_tags(docker).await else {
            continue;
        };

        let Ok(tags) = find_unused_tags(&present, &netd).await else {
            // Pins must not wait for the managers, and any image may be needed.
            update_pins(&engine, &present, &BTreeSet::new()).await;
            continue;
        };
        update_pins(&engine, &present, &tags).await;

        unused_since.retain(|tag, _| tags.contains(tag));
        for tag in tags {
            if unused_since.entry(tag.clone()).or_insert_with(Instant::now).elapsed() < keep {
                continue;
            }
            // Without force, Docker keeps an image that has a container or another tag.
            match docker.delete(&format!("/images/{}", escape(&tag))).await {
                Ok(()) => tracing::info!("removed the image {tag}, which no service names"),
                Err(e) => tracing::debug!("the unused image {tag} stays: {e}"),
            }
        }
    }
}

/// Waits for `interval`, or less if a pin has failed. The receipt of an image can cause that during the wait.
async fn wait_for_scan(engine: &Engine, interval: Duration) {
    let started = Instant::now();
    while started.elapsed() < interval {
        sleep(RETRY_INTERVAL.min(interval.saturating_sub(started.elapsed()))).await;
        if engine.has_pin_problem() {
            return;
        }
    }
}

/// Pins the `present` images except the `unused` ones, and sets or clears the node's problem about that.
async fn update_pins(engine: &Engine, present: &[String], unused: &BTreeSet<String>) {
    let had_problem = engine.has_pin_problem();
    let needs_pins = present.iter().any(|tag| !unused.contains(tag));
    let problem = match add_and_remove_pins(engine.docker(), unused).await {
        Ok(problem) => problem,
        Err(e) => needs_pins.then(|| {
            Problem::new(
                format!("cannot protect the pushed images from a prune: {e}"),
                "journalctl -u docker",
            )
        }),
    };

    // A problem that has appeared meanwhile is about an image that this scan may not have seen.
    if had_problem || problem.is_some() {
        engine.set_pin_problem(problem);
    }
}

/// Describes the first image that could not be pinned. Fails if Docker does not list its images or containers.
async fn add_and_remove_pins(docker: &Docker, unused: &BTreeSet<String>) -> Result<Option<Problem>, DockerError> {
    // In this order, the pin of an image that arrives in between is not taken for a leftover.
    let pinned = pins::list(docker).await?;
    let mut tags = list_pushed_tags(docker).await?;
    pins::restore_tags(docker, &mut tags).await?;
    tags.retain(|tag| pushed_image::digest(tag).is_some() && !unused.contains(tag));

    let mut problem = None;
    for image in tags.iter().filter(|tag| !pinned.contains_key(*tag)) {
        if let Err(e) = pins::add(docker, image).await {
            problem.get_or_insert_with(|| pins::describe_failure(image, &e));
        }
    }
    for image in pinned.keys().filter(|image| !tags.contains(image)) {
        // This only delays the removal of the image until a later scan.
        if let Err(e) = pins::remove(docker, image).await {
            tracing::warn!("cannot remove the container that keeps the unused image {image}: {e}");
        }
    }
    Ok(problem)
}

async fn find_unused_tags(present: &[String], netd: &Client) -> anyhow::Result<BTreeSet<String>> {
    let mut tags = BTreeSet::from_iter(present.iter().cloned());
    if !tags.is_empty() {
        let services: Vec<ServiceInfo> = netd.get("/v1/services").await?;
        for image in services.iter().flat_map(|info| pushed_image::of_service(&info.service)) {
            tags.remove(image);
        }

        // The HTTPS proxy has no service while there is no route. Its image is then only in the cluster's settings.
        let cluster: model::api::ClusterView = netd.get("/v1/cluster").await?;
        tags.retain(|tag| cluster.table.iter().all(|setting| setting.value != *tag));
    }

    // Only the managers know what `stack rollback` returns to, so they are asked last.
    if !tags.is_empty() {
        match netd.get::<BTreeSet<String>>("/v1/images/rollbacks").await {
            Ok(needed) => tags = &tags - &needed,
            // A manager of release 0.5 has no such route, and records no deployments.
            Err(e) if e.code == model::Code::NotFound => {}
            Err(e) => return Err(e.into()),
        }
    }
    Ok(tags)
}
