//! Warns of outside machines whose addresses lie in a network's subnet.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use model::{ServiceSpec, api::Collisions, hint};

use crate::{context::Context, output::stderr};

/// A warning must not hold up a command for long.
const TIMEOUT: Duration = Duration::from_secs(3);
/// What this node sees now. It needs no leader.
const OWN_PATH: &str = "/v1/collisions";
/// What all nodes have last reported to the leader.
const CLUSTER_PATH: &str = "/v1/cluster/collisions";

/// Ignores failures, since a warning must not fail a command.
async fn fetch(cx: &Context, path: &str) -> Collisions {
    cx.client
        .clone()
        .with_timeout(TIMEOUT)
        .get(path)
        .await
        .unwrap_or_default()
}

/// Returns the warnings for `netctl status`.
pub(super) async fn fetch_warnings(cx: &Context, has_leader: bool) -> BTreeSet<String> {
    let mut warnings = BTreeSet::from_iter(fetch(cx, OWN_PATH).await.warnings);
    if has_leader {
        warnings.extend(fetch(cx, CLUSTER_PATH).await.warnings);
    }
    warnings
}

/// Prints a warning for each outside machine whose address `spec` asks for.
///
/// Call it before the change, which may end the user's own connection.
pub(super) async fn warn_of_fixed_addresses(cx: &Context, spec: &ServiceSpec) {
    let fixed: BTreeSet<&IpAddr> = spec.fixed_vips.iter().chain(&spec.fixed_ips).collect();
    if fixed.is_empty() {
        return;
    }

    let mut named = BTreeSet::new();
    for path in [OWN_PATH, CLUSTER_PATH] {
        for peer in fetch(cx, path).await.peers {
            let is_taken =
                fixed.contains(&peer.address) || peer.counterpart.is_some_and(|other| fixed.contains(&other));
            if is_taken && named.insert(peer.address) {
                let message = format!(
                    "{} will lose {}, an outside machine with which it is talking",
                    peer.node, peer.address
                );
                stderr(&format!(
                    "warning: {}\n",
                    hint::inline(&message, "give the service another address")
                ));
            }
        }
    }
}
