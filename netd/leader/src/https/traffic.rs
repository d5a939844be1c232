//! Collects the figures of each route from the proxy's nodes, for `netctl https ls`, `netctl status` and the page.
//!
//! The leader asks in the background, so that none of those waits for a silent node. The nodes hold the counters, so
//! a new leader has the same figures after its first round.

use std::{sync::Arc, time::Duration};

use model::{Intent, NodeId, api::HttpsView};
use netd_https::{proxy, traffic::ClusterTraffic};
use netd_lifecycle::{ClusterMember, Daemon, MemberLocal};
use netd_peer::{Caller, NodeCall};
use tokio::time::sleep;

use crate::leading::{SharedState, while_leading};

/// The internal route at which a node gives its report.
pub const REPORT_PATH: &str = "/internal/https/traffic";
/// The pause between two rounds, which is also that between two readings of the page.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

static STATE: MemberLocal<SharedState<ClusterTraffic>> = MemberLocal::new();

/// Collects the reports whenever this node leads, until the future is dropped.
pub async fn run(daemon: Arc<Daemon>) {
    let daemon = &daemon;
    while_leading(daemon, |member, _| async move {
        let state = STATE.get(&member);
        let mut intents = member.intent_changes();
        loop {
            *state.lock() = ClusterTraffic::default();
            if intents.wait_for(|intent| proxy::find(intent).is_some()).await.is_err() {
                return;
            }
            while proxy::find(&member.intent()).is_some() {
                let traffic = collect_reports(daemon, &member.intent()).await;
                *state.lock() = traffic;
                sleep(POLL_INTERVAL).await;
            }
        }
    })
    .await;
}

async fn collect_reports(daemon: &Arc<Daemon>, intent: &Intent) -> ClusterTraffic {
    let call = NodeCall::get(daemon, &Caller::leader(), REPORT_PATH).timeout(REPORT_TIMEOUT);
    let mut traffic = ClusterTraffic::default();
    for (node, answer) in call.on_each(proxy_nodes(intent)).await {
        match answer {
            Ok(report) => traffic.reports.push(report),
            Err(error) => {
                tracing::debug!(%node, "no report of HTTPS requests: {}", error.message);
                let hostname = intent.nodes.get(&node).map(|node| node.hostname.clone());
                traffic.missing_nodes.extend(hostname);
            }
        }
    }
    traffic
}

/// Returns the nodes on which the log has placed a task of the proxy.
pub fn proxy_nodes(intent: &Intent) -> Vec<NodeId> {
    let placements = intent.placements.get(&proxy::name());
    placements.into_iter().flatten().map(|(node, _)| *node).collect()
}

/// Adds the figures to each view, and a problem to those that answer only 502. Call it on the leader.
pub fn describe(member: &ClusterMember, views: &mut [HttpsView]) {
    let intent = member.intent();
    let state = STATE.get(member);
    let traffic = state.lock();
    for view in views {
        if let Some(service) = intent.services.get(&view.service) {
            traffic.describe(view, &service.spec);
        }
    }
}
