//! Removes the pushed images that no service names any more.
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
use crate::docker::{Docker, escape};

/// How often the images are scanned within the time for which an unused one is kept.
const SCANS_PER_PERIOD: u32 = 24;

/// Removes each image once it has been unused for `keep`. Runs for ever. A restart of netd-run resets those times.
pub(crate) async fn remove_unused(docker: Docker, netd: Client, keep: Duration) {
    let mut unused_since = BTreeMap::new();
    loop {
        sleep((keep / SCANS_PER_PERIOD).max(Duration::from_secs(1))).await;
        let Ok(tags) = find_unused_tags(&docker, &netd).await else {
            continue;
        };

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
    Ok(tags)
}
