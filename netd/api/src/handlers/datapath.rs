//! Handles the queries about the data path, which forwards a node's packets with either eBPF or IPVS.

use axum::extract::State;
use model::api::{BypassedRules, DatapathChoice};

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

/// Handles `GET /v1/cluster/bypassed-rules`: the hosts' firewall rules that the eBPF data path bypasses.
pub(crate) async fn bypassed(State(daemon): State<ApiState>) -> Result<Answer<Vec<BypassedRules>>, Fail> {
    let member = daemon.cluster()?;
    Ok(Answer(member.manager()?.bypassed_rules(&member.intent())))
}
