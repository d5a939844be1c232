//! Fetches the rows and the intent that a starting node has missed.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use cluster::{rows::Facts, view};
use futures_util::{StreamExt, stream::FuturesUnordered};
use model::{Intent, NodeId};
use tokio::sync::watch;

use crate::{dispatcher_client::DispatcherClient, gossip::Gossip};

/// Longest wait for another node when this one starts.
const MEET: Duration = Duration::from_millis(1500);

/// Longest wait between a manager's greeting and its first increment.
const GREETING: Duration = Duration::from_millis(200);

/// Asks the nodes that were known last for what this node has missed, before anything is compared with the kernel: the
/// view on disk may lack the last second, and what it lacks would be withdrawn. One answer is enough; none means that the
/// last view is the best there is.
pub(crate) async fn meet(gossip: &Gossip, facts: &Facts, me: NodeId, seeds: &[SocketAddr]) {
    let known = facts
        .rows
        .keys()
        .filter(|id| **id != me)
        .filter_map(|id| view::node_row(facts, *id))
        .map(|r| r.gossip);
    let all: BTreeSet<SocketAddr> = seeds.iter().copied().chain(known).collect();
    let mut asked: FuturesUnordered<_> = all
        .iter()
        .map(|addr| {
            let gossip = gossip.clone();
            let addr = *addr;
            async move { gossip.join(&[addr]).await }
        })
        .collect();
    let one = async {
        while let Some(met) = asked.next().await {
            if met {
                return true;
            }
        }
        all.is_empty()
    };
    if !tokio::time::timeout(MEET, one).await.unwrap_or(false) {
        tracing::info!("no other node answers yet: going on from the last view");
    }
}

/// Waits a moment for what managers decided while this node was away: its last view may still give it slots that run
/// elsewhere by now. Without managers the last view is the best there is.
pub(crate) async fn newest_intent(uplink: &DispatcherClient, mut intent: watch::Receiver<Arc<Intent>>) {
    intent.mark_unchanged();
    let mut connected = uplink.connected();
    let news = async {
        if connected.wait_for(|c| *c).await.is_ok() {
            // An increment comes right behind the greeting, or not at all.
            let _ = tokio::time::timeout(GREETING, intent.changed()).await;
        }
    };
    if tokio::time::timeout(MEET, news).await.is_err() {
        tracing::info!("no manager answers yet: going on from the last intent");
    }
}
