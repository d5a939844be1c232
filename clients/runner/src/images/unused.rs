//! Removes the pushed images that no service names any more, and keeps the others [as files](crate::image_store::Archives).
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

use super::inventory::list_pushed_tags;
use crate::{container::Engine, docker::escape};

/// How often the images are scanned within the time for which an unused one is kept.
const SCANS_PER_PERIOD: u32 = 24;
/// Bounds how long a needed image lacks its file after a failure.
const MAX_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// How soon the first scan follows the start, by when netd usually answers.
const FIRST_SCAN: Duration = Duration::from_secs(10);

/// Removes each image once it has been unused for `keep`. Runs for ever. A restart of netd-run resets those times.
pub(crate) async fn remove_unused(engine: Engine, netd: Client, keep: Duration) {
    let docker = engine.docker();
    let interval = (keep / SCANS_PER_PERIOD).clamp(Duration::from_secs(1), MAX_SCAN_INTERVAL);
    let mut unused_since = BTreeMap::new();
    let mut pause = interval.min(FIRST_SCAN);
    loop {
        sleep(std::mem::replace(&mut pause, interval)).await;
        // The host may have no Docker. Its outage is a problem of its own where it matters.
        let Ok(mut present) = list_pushed_tags(docker).await else {
            continue;
        };
        present.extend(engine.archives().list());
        let Ok(tags) = find_unused_tags(&present, &netd).await else {
            continue;
        };

        for image in present {
            if pushed_image::digest(&image).is_some() && !tags.contains(&image) {
                engine.archives().save(docker, &image).await;
            } else if unused_since.contains_key(&image) {
                // Not at the first scan, since the deployment that follows a push may still be under way.
                engine.archives().remove(&image);
            }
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
        let needed: BTreeSet<String> = netd.get("/v1/images/rollbacks").await?;
        tags = &tags - &needed;
    }
    Ok(tags)
}
