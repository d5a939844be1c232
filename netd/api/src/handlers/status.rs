//! Handles `/v1/status`, the health probes, and `/v1/convergence`.
//!
//! The status is everything that this node knows, with a list of problems for the user. It works without a
//! leader. The cluster has *converged* on a revision of its desired state once every living node has applied
//! it.

use axum::{Extension, extract::State};
use model::{
    Code,
    api::{Convergence, Liveness, Status, StatusSummary},
    problem::error_lines,
};
use netd_lifecycle::Daemon;
use netd_peer::Caller;

use super::{networks, nodes, problems, services};
use crate::{
    ApiState,
    forward::stream_query::ConvergenceQuery,
    http::{
        answer::{Answer, Fail},
        parameters::Query,
        reader::Reader,
    },
};

/// Which backends a status lists.
#[derive(Clone, Copy)]
enum Backends {
    All,
    /// In a large cluster, only those of the services that lack something.
    Summarised,
}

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

pub(crate) async fn status(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<Status>, Fail> {
    if let Some(member) = daemon.cluster_now() {
        Reader::of(&member, &caller).refuse_confined("read the status of another node")?;
    }
    Ok(Answer(collect_status(&daemon, Backends::All).await?.status))
}

/// Returns the status. In a large cluster, it omits the backends of healthy services.
pub(crate) async fn summary(State(daemon): State<ApiState>) -> Result<Answer<StatusSummary>, Fail> {
    collect_status(&daemon, Backends::Summarised).await.map(Answer)
}

async fn collect_status(daemon: &ApiState, backends: Backends) -> Result<StatusSummary, Fail> {
    let member = match daemon.cluster() {
        Ok(member) => member,
        Err(e) if e.code == Code::Locked => return Err(e.into()),
        Err(_) => {
            return Ok(StatusSummary {
                status: standalone_status(daemon),
                omitted_backends: 0,
            });
        }
    };
    let intent = member.intent();
    let reconciled = member.reconciled();
    let describe_services = async {
        match backends {
            Backends::All => (services::views(&member).await, 0),
            Backends::Summarised => services::summaries(&member).await,
        }
    };

    // The leader and the reconciler work on their parts while this task describes the services.
    let (progress, counters, (services, omitted_backends)) = tokio::join!(
        biased;
        nodes::fetch_progress(&member, intent.revision),
        // This also refreshes the problems about colliding addresses.
        member.datapath().read_counters(),
        describe_services,
    );
    let problems = problems::collect(daemon, &member, progress.as_ref(), &services).await;

    let status = Status {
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
        problem_details: problems.details,
    };
    Ok(StatusSummary {
        status,
        omitted_backends,
    })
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
        problem_details: problems,
    }
}

pub(crate) async fn convergence(
    State(daemon): State<ApiState>,
    Query(query): Query<ConvergenceQuery>,
) -> Result<Answer<Convergence>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();
    let manager = member.manager()?;
    let mut convergence = manager.progress_with_guards(query.revision, &intent, &member.facts(), member.me);
    // A node on hold applies nothing, so the command that has removed a node would wait in vain.
    convergence.converged |= model::format::is_held(&intent);
    Ok(Answer(convergence))
}
