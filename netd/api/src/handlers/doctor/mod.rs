//! `/v1/doctor`: runs the checks of `netd-doctor` on the nodes.
//!
//! The node that receives the request coordinates an `examination`, in which every node performs each `step`
//! and checks its `own_host`. The checks in `networks`, `services` and `workers` concern the whole cluster, and
//! run once. `safety` has a part of each kind.

mod examination;
mod floating;
mod nat64;
mod networks;
mod own_host;
mod safety;
mod services;
pub(crate) mod step;
mod workers;

use axum::{Extension, extract::State};
use model::{ApiError, Code, NodeId, api::DoctorReport};
use netd_doctor::{assign_to_node, host};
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
pub(crate) use services::describe_distrusted_addresses;

/// Examinations that this node leads at a time. Further requests wait.
static EXAMINATION_SLOTS: Semaphore = Semaphore::const_new(2);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DoctorQuery {
    /// Ids or host names, separated by commas: examine only these nodes and the one that answers. Default: all.
    nodes: Option<String>,
}

/// Runs all checks on the chosen nodes. A node outside a cluster checks only its own host.
pub(crate) async fn examine(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<DoctorQuery>,
) -> Result<Answer<DoctorReport>, Fail> {
    let _permit = EXAMINATION_SLOTS.acquire().await;
    let is_member = daemon
        .cluster_now()
        .is_some_and(|member| member.intent().nodes.contains_key(&member.me));
    if !is_member && query.nodes.is_none() {
        return Ok(Answer(netd_doctor::report(own_host::examine(daemon).await?)));
    }

    let member = daemon.cluster()?;
    let nodes: Vec<NodeId> = match &query.nodes {
        Some(names) => names
            .split(',')
            .map(|name| node_ref::find_node(&member, name))
            .chain([Ok(member.me)])
            .collect::<Result<_, _>>()?,
        None => member.intent().nodes.keys().copied().collect(),
    };

    let labels = netd_doctor::prefer::judge(&member.intent(), &nodes);
    let endpoints = cluster::view::endpoints(&member.intent(), &member.facts()).count();
    let size = netd_doctor::size::examine(member.intent().nodes.len(), endpoints);

    let examination = Examination::begin(&daemon, &caller, &nodes).await?;
    let (links, hosts, workers, services) = tokio::join!(
        examination.links(),
        examination.hosts(),
        workers::examine(&member),
        services::examine(&member)
    );

    let findings = [
        examination.members(),
        links,
        hosts,
        labels,
        assign_to_node(size, &daemon.hostname, Some(member.me)),
        workers,
        networks::examine(&member),
        services,
        safety::examine_cluster(&member),
    ]
    .concat();
    Ok(Answer(netd_doctor::report(findings)))
}

/// Applies the fixes that are safe to this host, and reports them.
pub(crate) async fn fix(State(daemon): State<ApiState>) -> Result<Answer<DoctorReport>, Fail> {
    let fixed = blocking(move || {
        let member = daemon.cluster_now();
        let nodes = member.as_ref().map_or(1, |member| member.intent().nodes.len());
        assign_to_node(
            host::fix(&daemon.config, nodes),
            &daemon.hostname,
            member.map(|member| member.me),
        )
    });
    Ok(Answer(netd_doctor::report(fixed.await?)))
}

/// Runs a check in a thread. The thread holds its permit, since it outlives a request that is cancelled.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    static THREADS: Semaphore = Semaphore::const_new(8);
    let permit = THREADS.acquire().await;
    let done = netd_support::sync::spawn_blocking(move || {
        let _permit = permit;
        work()
    })
    .await;
    done.map_err(|e| ApiError::new(Code::Internal, format!("a check failed: {e}"), "journalctl -u netd"))
}
