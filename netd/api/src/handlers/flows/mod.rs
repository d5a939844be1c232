//! Handles `/v1/flows`: counters of connections, bytes and drops, by service and backend.
//!
//! A row's *ingress* is the node that has balanced the traffic. A row without one counts at the backend itself.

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

/// Returns this node's counters.
pub(crate) async fn local(
    State(daemon): State<ApiState>,
    Query(query): Query<FlowsQuery>,
) -> Result<Answer<NodeFlows>, Fail> {
    let mut flows = reading::read(daemon.cluster()?).await?;
    if !query.task_bytes {
        for row in flows.rows.iter_mut().filter(|row| row.key.ingress.is_none()) {
            row.counts.bytes_in = 0;
            row.counts.bytes_out = 0;
        }
        flows.rows.retain(|row| row.counts != FlowCounts::default());
    }

    flows
        .rows
        .retain(|row| query.service.is_none() || row.key.service == query.service);
    Ok(Answer(flows))
}

/// Collects the counters of all nodes. A node that does not answer is listed in `gaps`.
pub(crate) async fn all(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<FlowsQuery>,
) -> Result<Answer<Flows>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();

    let mut path = match &query.service {
        Some(name) if !intent.services.contains_key(name) => return Err(services::unknown_service(&member, name)),
        Some(name) => format!("/v1/flows/local?service={name}"),
        None => "/v1/flows/local".to_owned(),
    };
    if query.task_bytes {
        path.push(if query.service.is_some() { '&' } else { '?' });
        path.push_str("task_bytes=true");
    }

    let nodes = intent.nodes.keys().copied().collect();
    let mut flows = Flows::default();
    let call = NodeCall::get(&daemon, &caller, &path);
    for (node, answer) in call.on_each::<NodeFlows>(nodes).await {
        match answer {
            Ok(counters) => {
                flows.nodes.insert(node, counters);
            }
            Err(e) => {
                flows.gaps.insert(node, e.message);
            }
        }
    }
    Ok(Answer(flows))
}
