//! `/v1/flows`

pub(crate) mod reading;

use axum::{Extension, extract::State};
use model::{
    Name,
    api::{FlowCounts, Flows, NodeFlows},
};
use netd_peer::{Caller, NodeCall};
use serde::Deserialize;

use super::services;
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        parameters::Query,
    },
};

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct FlowsQuery {
    /// Return only the counters of this service.
    service: Option<Name>,
    /// Give the rows without an ingress node all bytes of the backend's interfaces. These include the balanced bytes.
    #[serde(default)]
    task_bytes: bool,
}

pub(crate) async fn local(State(d): State<ApiState>, Query(q): Query<FlowsQuery>) -> Result<Answer<NodeFlows>, Fail> {
    let mut flows = reading::read(d.cluster()?).await?;
    if !q.task_bytes {
        for row in flows.rows.iter_mut().filter(|row| row.key.ingress.is_none()) {
            (row.counts.bytes_in, row.counts.bytes_out) = (0, 0);
        }
        flows.rows.retain(|row| row.counts != FlowCounts::default());
    }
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
    let mut path = match &q.service {
        Some(name) if !intent.services.contains_key(name) => return Err(services::unknown(&c, name)),
        Some(name) => format!("/v1/flows/local?service={name}"),
        None => "/v1/flows/local".to_owned(),
    };
    let nodes = intent.nodes.keys().copied().collect();
    let mut flows = Flows::default();
    if q.task_bytes {
        path.push(if q.service.is_some() { '&' } else { '?' });
        path.push_str("task_bytes=true");
    }

    let call = NodeCall::get(&d, &caller, &path);
    for (node, answer) in call.on_each::<NodeFlows>(nodes).await {
        match answer {
            Ok(counters) => drop(flows.nodes.insert(node, counters)),
            Err(e) => drop(flows.gaps.insert(node, e.message)),
        }
    }
    Ok(Answer(flows))
}
