//! Handles `/v1/trace`, which sends a probe packet and follows it through the cluster.
//!
//! The package `netd-trace` has the logic. This module carries its steps from the coordinating node to the
//! others.

use std::collections::BTreeMap;

use axum::{Extension, extract::State};
use model::{
    ApiError, Code, NodeId,
    api::{CallerRole, Finding, Trace, TraceRequest},
};
use netd_peer::{Caller, NodeCall};
use netd_trace::{Nodes, Step};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::doctor::Examination;
use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        node_ref,
    },
};

/// Traces that this node leads at a time. Further requests wait.
static TRACE_SLOTS: Semaphore = Semaphore::const_new(4);

/// A request or answer between the nodes of a trace.
#[derive(Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TraceMessage<T = Value> {
    /// Its form is private to netd, and may change with any release.
    content: T,
}

/// Coordinates a trace, and returns the probe's path.
pub(crate) async fn trace(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(request): Body<TraceRequest>,
) -> Result<Answer<Trace>, Fail> {
    let member = daemon.cluster()?;
    let permit = TRACE_SLOTS.acquire().await;

    // In a task of its own, the trace stops the nodes' packet captures even if the client hangs up.
    let task = netd_support::sync::spawn(async move {
        let _permit = permit;
        netd_trace::trace(&member, &RemoteNodes { daemon, caller }, &request).await
    });
    Ok(Answer(task.await.map_err(|e| ApiError::internal("the trace", e))??))
}

/// Performs one step on this node, at the request of the coordinator.
pub(crate) async fn step(
    State(daemon): State<ApiState>,
    Body(request): Body<TraceMessage>,
) -> Result<Answer<TraceMessage>, Fail> {
    let unknown = |e| {
        Fail::new(
            Code::Invalid,
            format!("unknown step of a trace: {e}"),
            "use POST /v1/trace",
        )
    };
    let step = serde_json::from_value(request.content).map_err(unknown)?;

    let content = netd_trace::perform(daemon.cluster()?.agent.clone(), step).await?;
    Ok(Answer(TraceMessage { content }))
}

/// Gives the coordinator access to the nodes, on behalf of the client.
pub(super) struct RemoteNodes {
    pub(super) daemon: ApiState,
    pub(super) caller: Caller,
}

impl RemoteNodes {
    fn call(&self, step: &Step) -> NodeCall {
        let call = NodeCall::post(
            &self.daemon,
            &self.caller,
            "/v1/trace/steps",
            &TraceMessage { content: step },
        );
        call.role(CallerRole::Operate).timeout(step.timeout())
    }
}

impl Nodes for RemoteNodes {
    fn find(&self, name: &str) -> Result<NodeId, ApiError> {
        node_ref::find_node(&*self.daemon.cluster()?, name).map_err(|fail| fail.0)
    }

    async fn ask<T: DeserializeOwned + Send>(&self, node: NodeId, step: Step) -> Result<T, ApiError> {
        decode_content(self.call(&step).on(node).await)
    }

    async fn ask_each<T: DeserializeOwned + Send>(
        &self,
        nodes: Vec<NodeId>,
        step: Step,
    ) -> BTreeMap<NodeId, Result<T, ApiError>> {
        let answers = self.call(&step).on_each(nodes).await;
        answers
            .into_iter()
            .map(|(node, answer)| (node, decode_content(answer)))
            .collect()
    }

    async fn examine_tunnel(&self, ends: [NodeId; 2]) -> Vec<Finding> {
        match Examination::begin(&self.daemon, &self.caller, &ends).await {
            Ok(examination) => examination.tunnels().await,
            Err(_) => Vec::new(),
        }
    }
}

fn decode_content<T: DeserializeOwned>(answer: Result<TraceMessage, ApiError>) -> Result<T, ApiError> {
    serde_json::from_value(answer?.content).map_err(|e| ApiError::internal("a node's answer in the trace", e))
}
