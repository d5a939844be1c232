//! Prometheus metrics. A node answers from its own view and kernel, so a scrape never waits for another node.
//!
//! They are served in three places: `/v1/metrics` on the socket, a TCP port (`listener`), and the loopback
//! interface of monitoring tasks (`in_tasks`). `catalog` declares the metrics, `exposition` writes the text format,
//! and the other modules supply the values.

mod catalog;
mod certificates;
mod convergence;
mod denials;
mod exposition;
mod families;
mod https_requests;
mod in_tasks;
mod listener;
mod traffic;

use axum::{Router, extract::State, routing::get};

use self::{convergence::ConvergenceTimes, exposition::Exposition, traffic::TrafficTotals};
use crate::{ApiState, https_traffic::LocalTraffic};

/// Collects all metrics of this node.
pub(crate) async fn scrape(State(daemon): State<ApiState>) -> Exposition {
    let mut out = Exposition::default();
    families::write_daemon(&mut out, &daemon);
    if let Some(member) = daemon.cluster_now() {
        families::write_member(&mut out, &member);
        certificates::write(&mut out, &member);
        https_requests::write(&mut out, &LocalTraffic::of(&daemon, &member));
        denials::write(&mut out, &member).await;
        ConvergenceTimes::of(&member).write(&mut out);
        TrafficTotals::of(&member).write(&mut out, &member).await;
    }
    out
}

/// Serves `metrics.listen` and times the revisions, until the task is dropped.
pub async fn run_metrics(daemon: ApiState) {
    let router = Router::new().route("/metrics", get(scrape)).with_state(daemon.clone());
    tokio::join!(listener::serve(&daemon, router), follow_membership(&daemon));
}

/// Runs the background work of the metrics for each cluster that this node enters.
async fn follow_membership(daemon: &ApiState) {
    daemon
        .while_member(|member| async move {
            // Take the baseline from which traffic is counted.
            TrafficTotals::of(&member).update(&member).await;
            let times = ConvergenceTimes::of(&member);
            tokio::join!(times.follow(&member), in_tasks::serve(daemon, &member));
        })
        .await;
}
