//! Calls a route on other nodes. The route must be declared with `on_any_node`, or as `Here` between nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{
    http::{Method, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
};
use futures_util::{StreamExt, stream};
use model::{ApiError, Code, NodeId, api::CallerRole};
use netd_lifecycle::Daemon;
use netd_rpc::node_stream::LocalSocket;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout_at},
};

use crate::{
    caller::Caller,
    node_stream::{NodeStream, StreamRequest, api_call},
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Nodes that one call asks at a time.
const FAN_OUT: usize = 32;
/// A call to many nodes ends after so many timeouts.
const ROUNDS: u32 = 3;

/// Leaves a quarter of this node's streams to `exec`, whatever readers ask.
static IN_FLIGHT: Semaphore = Semaphore::const_new(3 * FAN_OUT);

pub struct NodeCall {
    daemon: Arc<Daemon>,
    caller: Caller,
    method: Method,
    path: String,
    body: Vec<u8>,
    role: CallerRole,
    timeout: Duration,
}

impl NodeCall {
    pub fn get(d: &Arc<Daemon>, caller: &Caller, path: &str) -> NodeCall {
        let mut caller = caller.clone();
        caller.request_id = caller.request_id.map(|id| format!("{id:.512}"));
        NodeCall {
            daemon: d.clone(),
            caller,
            method: Method::GET,
            path: path.to_owned(),
            body: Vec::new(),
            role: CallerRole::Read,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    pub fn post(d: &Arc<Daemon>, caller: &Caller, path: &str, body: &impl Serialize) -> NodeCall {
        NodeCall {
            method: Method::POST,
            body: serde_json::to_vec(body).unwrap_or_default(),
            ..NodeCall::get(d, caller, path)
        }
    }

    /// Replaces the method and the body.
    pub fn method_and_body(self, method: Method, body: Vec<u8>) -> NodeCall {
        NodeCall { method, body, ..self }
    }

    /// Names the route's role, if that is above `read`.
    pub fn role(self, role: CallerRole) -> NodeCall {
        NodeCall { role, ..self }
    }

    /// Sets the longest wait for one node.
    pub fn timeout(self, timeout: Duration) -> NodeCall {
        NodeCall { timeout, ..self }
    }

    /// `node` may be this one.
    pub async fn on<T: DeserializeOwned>(&self, node: NodeId) -> Result<T, ApiError> {
        let (status, body) = self.send(node).await?;
        let unreadable = |e| ApiError::internal(&format!("the answer of {}", self.name(node)), e);
        match status {
            200 => serde_json::from_slice(&body).map_err(unreadable),
            _ => Err(serde_json::from_slice(&body).unwrap_or_else(unreadable)),
        }
    }

    /// The answer of `node` as it came. The stream has no headers, so `is_text` gives the type of a success.
    pub async fn relay(&self, node: NodeId, is_text: bool) -> Result<Response, ApiError> {
        let (status, body) = self.send(node).await?;
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
        let kind = match is_text && status.is_success() {
            true => "text/plain; charset=utf-8",
            false => "application/json",
        };
        Ok((status, [(CONTENT_TYPE, kind)], body).into_response())
    }

    /// The result has an entry for each of `nodes`.
    pub async fn on_each<T: DeserializeOwned>(&self, nodes: Vec<NodeId>) -> BTreeMap<NodeId, Result<T, ApiError>> {
        self.fan_out(nodes, |node| self.on(node)).await
    }

    /// Like `on_each`, for calls that differ from node to node. They should have the timeout of this one.
    pub async fn fan_out<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        nodes: Vec<NodeId>,
        call: impl Fn(NodeId) -> F,
    ) -> BTreeMap<NodeId, Result<T, ApiError>> {
        let call = &call;
        let last_start = Instant::now() + self.timeout * (ROUNDS - 1);
        let calls = stream::iter(nodes).map(|node| async move {
            if Instant::now() > last_start {
                return (
                    node,
                    Err(self
                        .gap(node, "was not asked, because other nodes took too long")
                        .because("busy")),
                );
            }
            (node, call(node).await)
        });
        calls.buffer_unordered(FAN_OUT).collect().await
    }

    async fn send(&self, node: NodeId) -> Result<(u16, Vec<u8>), ApiError> {
        let c = self.daemon.cluster()?;
        let request = StreamRequest {
            from: c.me,
            to: node,
            socket: LocalSocket::Api(self.role),
            caller: self.caller.clone(),
            method: self.method.to_string(),
            path: self.path.clone(),
        };
        let call = Box::pin(async {
            let _permit = IN_FLIGHT.acquire().await;
            let mut stream = NodeStream::open(&c, &request).await?;
            let answer = api_call::exchange(&mut stream.io, &self.path, &self.body).await;
            answer.map_err(|e| self.gap(node, &format!("did not finish its answer: {e}")))
        });
        let answer = timeout_at(Instant::now() + self.timeout, call).await;
        answer.map_err(|_| self.gap(node, &format!("did not answer within {:?}", self.timeout)))?
    }

    fn gap(&self, node: NodeId, why: &str) -> ApiError {
        ApiError::new(
            Code::Unavailable,
            format!("{} {why}", self.name(node)),
            "netctl node ls",
        )
        .about("node", node)
    }

    fn name(&self, node: NodeId) -> String {
        let hostname = || Some(self.daemon.cluster_now()?.intent().nodes.get(&node)?.hostname.clone());
        hostname().unwrap_or_else(|| format!("node {node}"))
    }
}
