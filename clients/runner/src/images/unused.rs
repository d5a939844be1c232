//! Removes the pushed images that no service names any more, and keeps the others [pinned](pins).
//!
//! netctl uploads such images to the cluster without a registry. Each version has a tag of its own, so they would
//! pile up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{api::ServiceInfo, pushed_image};
use netd_client::Client;
use tokio::time::{Instant, sleep};

use super::{inventory::list_pushed_tags, pins};
use crate::docker::{Docker, DockerError, escape};

/// How often the images are scanned within the time for which an unused one is kept.
const SCANS_PER_PERIOD: u32 = 24;
/// Bounds how long a pin is missing after a prune of containers, or outlasts the need for its image.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(300);

/// Removes each image once it has been unused for `keep`. Runs for ever. A restart of netd-run resets those times.
pub(crate) async fn remove_unused(docker: Docker, netd: Client, keep: Duration) {
    let mut unused_since = BTreeMap::new();
    loop {
        sleep((keep / SCANS_PER_PERIOD).clamp(Duration::from_secs(1), MAX_SCAN_INTERVAL)).await;
        let Ok(tags) = find_unused_tags(&docker, &netd).await else {
            continue;
        };

        if let Err(e) = update_pins(&docker, &tags).await {
            tracing::warn!("cannot update the containers that keep pushed images: {e}");
        }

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

/// Pins exactly the pushed images that this node has, except the `unused` ones.
async fn update_pins(docker: &Docker, unused: &BTreeSet<String>) -> Result<(), DockerError> {
    let mut tags = list_pushed_tags(docker).await?;
    pins::restore_tags(docker, &mut tags).await?;
    tags.retain(|tag| pushed_image::digest(tag).is_some() && !unused.contains(tag));

    let pinned = pins::list(docker).await?;
    for image in tags.iter().filter(|tag| !pinned.contains_key(*tag)) {
        pins::add(docker, image).await;
    }
    for image in pinned.keys().filter(|image| !tags.contains(image)) {
        pins::remove(docker, image).await?;
    }
    Ok(())
}

async fn find_unused_tags(docker: &Docker, netd: &Client) -> anyhow::Result<BTreeSet<String>> {
    let mut tags = BTreeSet::from_iter(list_pushed_tags(docker).await?);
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
