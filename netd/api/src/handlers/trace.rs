//! `/v1/trace`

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
static LEADING: Semaphore = Semaphore::const_new(4);

/// A request or answer between the nodes of a trace.
#[derive(Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct TraceMessage<T = Value> {
    /// Its form is private to netd, and may change with any release.
    content: T,
}

pub(crate) async fn trace(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Body(request): Body<TraceRequest>,
) -> Result<Answer<Trace>, Fail> {
    let (c, permit) = (daemon.cluster()?, LEADING.acquire().await);
    // The task closes the nodes' taps even if the client hangs up.
    let task = tokio::spawn(async move {
        let _permit = permit;
        netd_trace::trace(&c, &Calls { daemon, caller }, &request).await
    });
    Ok(Answer(task.await.map_err(|e| ApiError::internal("the trace", e))??))
}

pub(crate) async fn step(
    State(d): State<ApiState>,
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
    let content = netd_trace::perform(d.cluster()?.agent.clone(), step).await?;
    Ok(Answer(TraceMessage { content }))
}

struct Calls {
    daemon: ApiState,
    caller: Caller,
}

impl Calls {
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

impl Nodes for Calls {
    fn find(&self, name: &str) -> Result<NodeId, ApiError> {
        node_ref::find(&*self.daemon.cluster()?, name).map_err(|fail| fail.0)
    }

    async fn ask<T: DeserializeOwned + Send>(&self, node: NodeId, step: Step) -> Result<T, ApiError> {
        content(self.call(&step).on(node).await)
    }

    async fn ask_each<T: DeserializeOwned + Send>(
        &self,
        nodes: Vec<NodeId>,
        step: Step,
    ) -> BTreeMap<NodeId, Result<T, ApiError>> {
        let answers = self.call(&step).on_each(nodes).await;
        answers
            .into_iter()
            .map(|(node, answer)| (node, content(answer)))
            .collect()
    }

    async fn examine_tunnel(&self, ends: [NodeId; 2]) -> Vec<Finding> {
        match Examination::begin(&self.daemon, &self.caller, &ends).await {
            Ok(examination) => examination.tunnels().await,
            Err(_) => Vec::new(),
        }
    }
}

fn content<T: DeserializeOwned>(answer: Result<TraceMessage, ApiError>) -> Result<T, ApiError> {
    serde_json::from_value(answer?.content).map_err(|e| ApiError::internal("a node's answer in the trace", e))
}
