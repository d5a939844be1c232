//! Fetches the rows and the intent that a starting node has missed.
//!
//! *Rows* are the records of nodes and endpoints that spread by gossip. The *intent* is the cluster state that
//! the managers replicate. A node saves both, so each wait here is short and falls back to the saved copy.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use model::{Intent, NodeId};
use netd_gossip::facts::{self, Facts};
use netd_support::sync::watch;

use crate::{dispatcher_client::DispatcherClient, gossip::Gossip};

/// Longest wait for another node when this one starts.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(1500);

/// Longest wait between a manager's greeting and its first increment.
const DELTA_TIMEOUT: Duration = Duration::from_millis(200);
/// Peers that a starting node asks, beside the seeds.
const PEERS_ASKED: usize = 8;

/// Syncs with the last known peers before the first reconciler pass. The view on disk may lack the last second, and the
/// pass would withdraw whatever is missing. One answer suffices; with none, the saved view is used.
pub(crate) async fn sync_with_peers(gossip: &Gossip, facts: &Facts, me: NodeId, seeds: &[SocketAddr]) {
    let mut peers = Vec::from_iter(facts.rows.keys().filter(|id| **id != me));
    // Reachable peers come first. Each node starts after its own id, to spread the load if all start at once.
    peers.sort_by_cached_key(|id| (!facts::is_reached(facts, **id), id.0.wrapping_sub(me.0)));
    let known = peers
        .into_iter()
        .filter_map(|id| {
            let row = facts::node_row(facts, *id)?;
            Some(gossip.dial_address(*id, row.gossip))
        })
        .take(PEERS_ASKED);
    let addresses: BTreeSet<SocketAddr> = seeds.iter().copied().chain(known).collect();

    let mut attempts: FuturesUnordered<_> = addresses
        .iter()
        .map(|addr| {
            let gossip = gossip.clone();
            let addr = *addr;
            async move { gossip.join(&[addr]).await }
        })
        .collect();
    let any_answers = async {
        while let Some(answered) = attempts.next().await {
            if answered {
                return true;
            }
        }
        // A node without peers has missed nothing.
        addresses.is_empty()
    };

    let caught_up = tokio::time::timeout(CATCH_UP_TIMEOUT, any_answers)
        .await
        .unwrap_or(false);
    if !caught_up {
        tracing::info!("no other node answers yet: continuing from the last view");
    }
}

/// Waits briefly for the current intent, because the saved one may assign slots that have since moved. Without
/// managers, the saved one is used.
pub(crate) async fn wait_for_current_intent(to_manager: &DispatcherClient, mut intent: watch::Receiver<Arc<Intent>>) {
    intent.mark_unchanged();
    let mut connected = to_manager.connected();
    let current = async {
        if connected.wait_for(|connected| *connected).await.is_ok() {
            // An increment comes right behind the greeting, or not at all.
            let _ = tokio::time::timeout(DELTA_TIMEOUT, intent.changed()).await;
        }
    };
    if tokio::time::timeout(CATCH_UP_TIMEOUT, current).await.is_err() {
        tracing::info!("no manager answers yet: continuing from the last intent");
    }
}
