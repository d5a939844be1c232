//! `/v1/doctor`: runs the checks of `netd-doctor` on the nodes.

mod examination;
mod floating;
mod networks;
mod own_host;
mod services;
pub(crate) mod step;
mod workers;

use axum::{Extension, extract::State};
use model::{ApiError, Code, NodeId, api::DoctorReport};
use netd_doctor::{assign, host};
use netd_peer::Caller;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::Semaphore;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        node_ref,
        parameters::Query,
    },
};

pub(crate) use examination::Examination;

/// Examinations that this node leads at a time. Further requests wait.
static LEADING: Semaphore = Semaphore::const_new(2);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DoctorQuery {
    /// Ids or host names, separated by commas: examine only these nodes and the one that answers. Default: all.
    nodes: Option<String>,
}

pub(crate) async fn examine(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DoctorQuery>,
) -> Result<Answer<DoctorReport>, Fail> {
    let _turn = LEADING.acquire().await;
    let is_member = d.cluster_now().is_some_and(|c| c.intent().nodes.contains_key(&c.me));
    if !is_member && query.nodes.is_none() {
        return Ok(Answer(netd_doctor::report(own_host::examine(d).await?)));
    }
    let c = d.cluster()?;
    let nodes: Vec<NodeId> = match &query.nodes {
        Some(names) => names
            .split(',')
            .map(|name| node_ref::find(&c, name))
            .chain([Ok(c.me)])
            .collect::<Result<_, _>>()?,
        None => c.intent().nodes.keys().copied().collect(),
    };
    let labels = netd_doctor::prefer::judge(&c.intent(), &nodes);
    let endpoints = cluster::view::endpoints(&c.intent(), &c.facts()).count();
    let size = netd_doctor::size::examine(c.intent().nodes.len(), endpoints);
    let examination = Examination::begin(&d, &caller, &nodes).await?;
    let (links, hosts, workers, services) = tokio::join!(
        examination.links(),
        examination.hosts(),
        workers::examine(&c),
        services::examine(&c)
    );
    Ok(Answer(netd_doctor::report(
        [
            examination.members(),
            links,
            hosts,
            labels,
            netd_doctor::assign(size, &d.hostname, Some(c.me)),
            workers,
            networks::examine(&c),
            services,
        ]
        .concat(),
    )))
}

pub(crate) async fn fix(State(d): State<ApiState>) -> Result<Answer<DoctorReport>, Fail> {
    let fixed = blocking(move || {
        let c = d.cluster_now();
        let nodes = c.as_ref().map_or(1, |c| c.intent().nodes.len());
        assign(host::fix(&d.config, nodes), &d.hostname, c.map(|c| c.me))
    });
    Ok(Answer(netd_doctor::report(fixed.await?)))
}

/// Runs a check in a thread. The thread holds its permit, since it outlives a request that is cancelled.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    static THREADS: Semaphore = Semaphore::const_new(8);
    let permit = THREADS.acquire().await;
    let done = tokio::task::spawn_blocking(move || (work(), permit).0).await;
    done.map_err(|e| ApiError::new(Code::Internal, format!("a check failed: {e}"), "journalctl -u netd"))
}
