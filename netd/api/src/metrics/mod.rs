//! Prometheus metrics. A node answers from its own view and kernel, so a scrape never waits for another node.

mod certificates;
mod convergence;
mod denials;
mod exposition;
mod families;
mod in_tasks;
mod listener;
mod traffic;

use std::future::pending;

use axum::{Router, extract::State, routing::get};

use self::{convergence::ConvergenceTimes, exposition::Exposition, traffic::TrafficTotals};
use crate::ApiState;

pub(crate) async fn scrape(State(d): State<ApiState>) -> Exposition {
    let mut out = Exposition::default();
    families::daemon(&mut out, &d);
    if let Some(c) = d.cluster_now() {
        families::member(&mut out, &c);
        certificates::write(&mut out, &c);
        denials::write(&mut out, &c).await;
        ConvergenceTimes::of(&c).write(&mut out);
        TrafficTotals::of(&c).write(&mut out, &c).await;
    }
    out
}

/// Serves `metrics.listen` and times the revisions, until the task is dropped.
pub async fn run_metrics(d: ApiState) {
    let router = Router::new().route("/metrics", get(scrape)).with_state(d.clone());
    tokio::join!(listener::serve(&d, router), follow_membership(&d));
}

/// Runs the background work of the metrics for each cluster that this node enters.
///
/// Unlike `Daemon::while_member`, this loop also acts when the node leaves: it clears the problem of
/// `in_tasks`.
async fn follow_membership(d: &ApiState) {
    let mut membership = d.cluster_changes();
    loop {
        let member = membership.borrow_and_update().clone();
        d.set_problem(in_tasks::PROBLEM, None);
        let follow = async {
            if let Some(c) = member {
                TrafficTotals::of(&c).update(&c).await;
                let times = ConvergenceTimes::of(&c);
                tokio::join!(times.follow(&c), in_tasks::serve(d, &c));
            }
            pending::<()>().await;
        };
        tokio::select! {
            () = follow => {}
            Ok(()) = membership.changed() => {}
        }
    }
}
