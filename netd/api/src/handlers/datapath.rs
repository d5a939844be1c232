//! Handles the queries about the data path, which forwards a node's packets with either eBPF or IPVS.

use axum::extract::State;
use cluster::outside_peers;
use model::api::{BypassedRules, Collisions, DatapathChoice};

use crate::{
    ApiState,
    http::answer::{Answer, Fail},
};

/// Handles `GET /v1/datapath`: which data path this node has chosen, and why.
pub(crate) async fn choice(State(daemon): State<ApiState>) -> Result<Answer<DatapathChoice>, Fail> {
    let chosen = daemon.cluster()?.datapath().chosen().clone();
    Ok(Answer(DatapathChoice {
        datapath: chosen.datapath,
        why: chosen.why,
    }))
}

/// Handles `GET /v1/cluster/bypassed-rules`: the forwarding rules of the hosts with eBPF, which may miss a port.
pub(crate) async fn bypassed(State(daemon): State<ApiState>) -> Result<Answer<Vec<BypassedRules>>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.bypassed_rules(&member.intent())))
}

/// Handles `GET /v1/collisions`: the outside machines that this node sees in the networks' subnets.
pub(crate) async fn collisions(State(daemon): State<ApiState>) -> Result<Answer<Collisions>, Fail> {
    let member = daemon.cluster()?;
    // The reconciler reads the kernel's record of sources together with its counters.
    member.datapath().read_counters().await;
    let reconciled = member.reconciled();
    Ok(Answer(outside_peers::summarize(
        &member.intent(),
        &[(member.me, &reconciled.peers)],
    )))
}

/// Handles `GET /v1/cluster/collisions`: the same for all nodes, as of their last reports.
pub(crate) async fn all_collisions(State(daemon): State<ApiState>) -> Result<Answer<Collisions>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.collisions(&member.intent())))
}
