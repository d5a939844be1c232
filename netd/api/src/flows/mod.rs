//! `/v1/flows`

pub(crate) mod reading;

use axum::{Extension, extract::State};
use model::{
    Name,
    api::{Flows, NodeFlows},
};
use serde::Deserialize;

use crate::{
    ApiState,
    answer::{Answer, Fail},
    caller::Caller,
    node_call::NodeCall,
    parameters::Query,
    services,
};

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FlowsQuery {
    /// Return only the counters of this service.
    service: Option<Name>,
}

pub(crate) async fn local(State(d): State<ApiState>, Query(q): Query<FlowsQuery>) -> Result<Answer<NodeFlows>, Fail> {
    let mut flows = reading::read(d.cluster()?).await?;
    flows
        .rows
        .retain(|row| q.service.is_none() || row.key.service == q.service);
    Ok(Answer(flows))
}

pub(crate) async fn all(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(q): Query<FlowsQuery>,
) -> Result<Answer<Flows>, Fail> {
    let c = d.cluster()?;
    let intent = c.intent();
    let path = match &q.service {
        Some(name) if !intent.services.contains_key(name) => return Err(services::unknown(&c, name)),
        Some(name) => format!("/v1/flows/local?service={name}"),
        None => "/v1/flows/local".to_owned(),
    };
    let nodes = intent.nodes.keys().copied().collect();
    let mut flows = Flows::default();
    for (node, answer) in NodeCall::get(&d, &caller, &path).on_each::<NodeFlows>(nodes).await {
        match answer {
            Ok(counters) => drop(flows.nodes.insert(node, counters)),
            Err(e) => drop(flows.gaps.insert(node, e.message)),
        }
    }
    Ok(Answer(flows))
}
