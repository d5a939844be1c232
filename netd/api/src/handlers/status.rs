//! Handles `/v1/status`, the health probes, and `/v1/convergence`.
//!
//! The status is everything that this node knows, with a list of problems for the user. It works without a
//! leader. The cluster has *converged* on a revision of its desired state once every living node has applied
//! it.

use axum::extract::State;
use model::{
    Code,
    api::{Convergence, Liveness, ServiceView, Status, StatusSummary},
    problem::error_lines,
};
use netd_lifecycle::Daemon;

use super::{networks, nodes, problems, services};
use crate::{
    ApiState,
    forward::stream_query::ConvergenceQuery,
    http::{
        answer::{Answer, Fail},
        parameters::Query,
    },
};

/// A summary lists all backends up to this number.
const MAX_LISTED_BACKENDS: usize = 1000;

pub(crate) async fn healthz() -> Answer<Liveness> {
    Answer(Liveness {
        status: "alive".to_owned(),
    })
}

/// Succeeds once this node has configured its kernel for the first time.
pub(crate) async fn readyz(State(daemon): State<ApiState>) -> Result<Answer<Liveness>, Fail> {
    if daemon.is_ready() {
        Ok(Answer(Liveness {
            status: "ready".to_owned(),
        }))
    } else {
        Err(Fail::new(
            Code::Unavailable,
            "the first plan is not applied yet",
            "netctl status",
        ))
    }
}

pub(crate) async fn status(State(daemon): State<ApiState>) -> Result<Answer<Status>, Fail> {
    let member = match daemon.cluster() {
        Ok(member) => member,
        Err(e) if e.code == Code::Locked => return Err(e.into()),
        Err(_) => return Ok(Answer(standalone_status(&daemon))),
    };
    let intent = member.intent();
    let reconciled = member.reconciled();
    let progress = nodes::fetch_progress(&member, intent.revision).await;
    // This also refreshes the problems about colliding addresses.
    let counters = member.datapath().read_counters().await;
    let services = services::views(&member).await;
    let problems = problems::collect(&daemon, &member, progress.as_ref(), &services).await;

    Ok(Answer(Status {
        me: Some(member.me),
        cluster: intent.cluster.clone(),
        revision: intent.revision,
        applied: reconciled.applied,
        leader: member.leader(),
        converged: progress.as_ref().map(|progress| progress.converged),
        nodes: nodes::views_with(&member, progress),
        networks: networks::views(&member),
        services,
        taken: member.to_manager.intent_transfers(),
        writes: reconciled.writes,
        counters,
        names: Some(member.names().server().status().await),
        encryption: member.encryption(),
        problems: problems.lines,
        problem_details: Some(problems.details),
    }))
}

/// Returns the status of a node that is in no cluster.
fn standalone_status(daemon: &Daemon) -> Status {
    let problems = daemon.problems();
    Status {
        me: None,
        cluster: String::new(),
        revision: 0,
        applied: 0,
        leader: None,
        converged: None,
        nodes: Vec::new(),
        networks: Vec::new(),
        services: Vec::new(),
        taken: Default::default(),
        writes: Default::default(),
        counters: Default::default(),
        names: None,
        encryption: None,
        problems: error_lines(&problems),
        problem_details: Some(problems),
    }
}

/// Returns the status. In a large cluster, it omits the backends of healthy services.
pub(crate) async fn summary(daemon: State<ApiState>) -> Result<Answer<StatusSummary>, Fail> {
    let Answer(mut status) = status(daemon).await?;
    let omitted_backends = omit_backends(&mut status.services);
    Ok(Answer(StatusSummary {
        status,
        omitted_backends,
    }))
}

/// Removes the backends of healthy services, if the cluster has many. Returns how many it removed.
fn omit_backends(services: &mut [ServiceView]) -> u64 {
    if services.iter().map(|view| view.backends.len()).sum::<usize>() <= MAX_LISTED_BACKENDS {
        return 0;
    }

    let mut omitted = 0;
    for view in services.iter_mut().filter(|view| is_healthy(view)) {
        omitted += std::mem::take(&mut view.backends).len() as u64;
    }
    omitted
}

fn is_healthy(view: &ServiceView) -> bool {
    view.service.spec.job.is_none()
        && view.ready == view.wanted
        && view
            .backends
            .iter()
            .all(|backend| backend.in_use && backend.silent.is_empty())
}

pub(crate) async fn convergence(
    State(daemon): State<ApiState>,
    Query(query): Query<ConvergenceQuery>,
) -> Result<Answer<Convergence>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.progress_with_guards(
        query.revision,
        &member.intent(),
        &member.facts(),
        member.me,
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn serving(count: usize) -> ServiceView {
        let backend = json!({
            "endpoint": "web.1", "node": 1, "hostname": "n1", "vni": 4097,
            "state": "ready", "in_use": true, "listening": [],
        });
        let view = json!({
            "name": "web", "index": 1, "spec": {}, "vips": {}, "ports": {}, "generation": 1,
            "wanted": count, "ready": count, "backends": vec![backend; count],
        });
        serde_json::from_value(view).unwrap()
    }

    #[test]
    fn a_summary_omits_backends_only_past_a_thousand() {
        assert_eq!(omit_backends(&mut [serving(999), serving(1)]), 0);
        assert_eq!(omit_backends(&mut [serving(999), serving(2)]), 1001);
    }

    #[test]
    fn a_summary_keeps_the_backends_of_a_service_in_trouble() {
        let mut services = [serving(1000), serving(2), serving(2), serving(2)];
        services[1].wanted = 3;
        services[2].backends[0].in_use = false;
        services[3].backends[1].silent.insert((model::Proto::Tcp, 80));
        assert_eq!(omit_backends(&mut services), 1000);
        assert_eq!(services.map(|view| view.backends.len()), [0, 2, 2, 2]);
    }
}
