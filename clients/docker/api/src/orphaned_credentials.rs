//! Removes the registry credentials that `netctl service rm` or an interrupted request has left behind.
//!
//! A service's registry login is stored in a hidden secret, which a removal through Docker's API deletes with it.

use std::{collections::BTreeSet, time::Duration};

use model::api::ChangeAnswer;
use netd_client::Client;
use netd_swarm::{file, service};

use crate::mirror::{Cluster, Mirror};

const SWEEP_INTERVAL: Duration = Duration::from_secs(20);

/// Periodically deletes the hidden secrets that no service uses. Never returns.
///
/// A secret is created just before its service, so it is deleted only if two passes in a row find it unused.
pub(crate) async fn sweep(netd: Client, mirror: Mirror) {
    let mut unused_before = BTreeSet::new();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let unused_now = find_unused(&mirror.last());
        for name in unused_now.intersection(&unused_before) {
            // A deployment may need the login for a service that it has yet to write.
            if let Err(e) = netd.delete::<ChangeAnswer>(&format!("/v1/secrets/{name}")).await
                && e.reason != "in_use"
            {
                tracing::warn!("cannot remove the unused secret {name}, and will try again: {e}");
            }
        }
        unused_before = unused_now;
    }
}

/// Returns the names of the unused credentials. Only a manager with an up-to-date mirror can know them.
fn find_unused(cluster: &Cluster) -> BTreeSet<String> {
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
