//! Removes the registry credentials that `netctl service rm` or an interrupted request has left behind.

use std::{collections::BTreeSet, time::Duration};

use model::api::ChangeAnswer;
use netd_client::Client;
use netd_swarm::{file, service};

use crate::mirror::{Cluster, Mirror};

/// A secret goes when two passes in a row find it unused, because it is made before its service.
const INTERVAL: Duration = Duration::from_secs(20);

pub(crate) async fn sweep(netd: Client, mirror: Mirror) {
    let mut before = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let now = unused(&mirror.last());
        for name in now.intersection(&before) {
            if let Err(e) = netd.delete::<ChangeAnswer>(&format!("/v1/secrets/{name}")).await {
                tracing::warn!("cannot remove the unused secret {name}, and will try again: {e}");
            }
        }
        before = now;
    }
}

fn unused(cluster: &Cluster) -> BTreeSet<String> {
    if !cluster.is_member() || !cluster.is_manager() {
        return BTreeSet::new();
    }
    let used: BTreeSet<_> = cluster
        .services
        .values()
        .flat_map(|info| service::credentials_of(&info.service))
        .collect();
    let hidden = cluster.secrets.keys().filter(|name| file::is_hidden(name));
    hidden.filter(|name| !used.contains(name)).cloned().collect()
}
