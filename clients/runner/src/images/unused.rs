//! Removes the pushed images that no service names any more.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{api::ServiceInfo, pushed_image};
use netd_client::Client;
use tokio::time::{Instant, sleep};

use super::inventory::own_tags;
use crate::docker::{Docker, escape};

/// Looks within the time that an image is kept.
const LOOKS: u32 = 24;

/// Runs for ever. A restart of netd-run starts the time anew.
pub(crate) async fn remove_unused(docker: Docker, netd: Client, keep: Duration) {
    let mut unused_since = BTreeMap::new();
    loop {
        sleep((keep / LOOKS).max(Duration::from_secs(1))).await;
        let Ok(tags) = unused(&docker, &netd).await else {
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

async fn unused(docker: &Docker, netd: &Client) -> anyhow::Result<BTreeSet<String>> {
    let mut tags = BTreeSet::from_iter(own_tags(docker).await?);
    if !tags.is_empty() {
        let services: Vec<ServiceInfo> = netd.get("/v1/services").await?;
        for image in services.iter().flat_map(|info| pushed_image::of_service(&info.service)) {
            tags.remove(image);
        }
        // The proxy has no service while there is no route.
        let cluster: model::api::ClusterView = netd.get("/v1/cluster").await?;
        tags.retain(|tag| cluster.table.iter().all(|setting| setting.value != *tag));
    }
    Ok(tags)
}
