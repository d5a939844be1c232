//! Calls a route of netd's API on one node or on many, each over a [`NodeStream`].
//!
//! Handlers and controllers use this to collect what only each node knows, such as its volumes. The route table
//! of `netd-api` must offer the route to other nodes: with `on_any_node`, or as an internal route that is
//! answered `Here`.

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
/// The number of nodes that one call asks at a time.
const MAX_CONCURRENT_NODES: usize = 32;
/// A call to many nodes takes at most this many times the timeout for one node.
const FAN_OUT_TIMEOUTS: u32 = 3;

/// Limits all calls together to three quarters of this node's quota of streams, which leaves the rest to `exec`.
static IN_FLIGHT: Semaphore = Semaphore::const_new(3 * MAX_CONCURRENT_NODES);

/// An API request that can be sent to any number of nodes.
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
    /// Builds a `GET` request on behalf of `caller`. `path` may have a query string.
    pub fn get(daemon: &Arc<Daemon>, caller: &Caller, path: &str) -> NodeCall {
        let mut caller = caller.clone();
        // The client chooses the id, and the opening of a stream has a size limit.
        caller.request_id = caller.request_id.map(|id| format!("{id:.512}"));

        NodeCall {
            daemon: daemon.clone(),
            caller,
            method: Method::GET,
            path: path.to_owned(),
            body: Vec::new(),
            role: CallerRole::Read,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Builds a `POST` request with a JSON body.
    pub fn post(daemon: &Arc<Daemon>, caller: &Caller, path: &str, body: &impl Serialize) -> NodeCall {
        NodeCall {
            method: Method::POST,
            body: serde_json::to_vec(body).unwrap_or_default(),
            ..NodeCall::get(daemon, caller, path)
        }
    }

    /// Replaces the method and the body.
    pub fn method_and_body(self, method: Method, body: Vec<u8>) -> NodeCall {
        NodeCall { method, body, ..self }
    }

    /// Sets the role that the route needs. The default is `read`, and the request runs with no higher role than this.
    pub fn role(self, role: CallerRole) -> NodeCall {
        NodeCall { role, ..self }
    }

    /// Sets the longest wait for one node.
    pub fn timeout(self, timeout: Duration) -> NodeCall {
        NodeCall { timeout, ..self }
    }

    /// Sends the request to `node`, which may be this node, and decodes the JSON response.
    pub async fn on<T: DeserializeOwned>(&self, node: NodeId) -> Result<T, ApiError> {
        let (status, body) = self.send(node).await?;
        let unreadable = |e| ApiError::internal(&format!("the answer of {}", self.node_name(node)), e);
        match status {
            200 => serde_json::from_slice(&body).map_err(unreadable),
            _ => Err(serde_json::from_slice(&body).unwrap_or_else(unreadable)),
        }
    }

    /// Sends the request to `node`, and returns its response undecoded.
    ///
    /// A stream carries no headers, so `is_text` must tell whether a successful response is text or JSON.
    pub async fn relay(&self, node: NodeId, is_text: bool) -> Result<Response, ApiError> {
        let (status, body) = self.send(node).await?;
        let status = StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY);
        let content_type = if is_text && status.is_success() {
            "text/plain; charset=utf-8"
        } else {
            "application/json"
        };
        Ok((status, [(CONTENT_TYPE, content_type)], body).into_response())
    }

    /// Sends the request to all `nodes` concurrently. The result has an entry for each of them.
    pub async fn on_each<T: DeserializeOwned>(&self, nodes: Vec<NodeId>) -> BTreeMap<NodeId, Result<T, ApiError>> {
        self.fan_out(nodes, |node| self.on(node)).await
    }

    /// Like [`Self::on_each`], for requests that differ from node to node. Each `call` should have this one's
    /// timeout.
    pub async fn fan_out<T, F: Future<Output = Result<T, ApiError>>>(
        &self,
        nodes: Vec<NodeId>,
        call: impl Fn(NodeId) -> F,
    ) -> BTreeMap<NodeId, Result<T, ApiError>> {
        let call = &call;
        let start_deadline = Instant::now() + self.timeout * (FAN_OUT_TIMEOUTS - 1);
        let calls = stream::iter(nodes).map(|node| async move {
            if Instant::now() > start_deadline {
                let error = self
                    .unavailable_error(node, "was not asked, because other nodes took too long")
                    .because("busy");
                return (node, Err(error));
            }
            (node, call(node).await)
        });
        calls.buffer_unordered(MAX_CONCURRENT_NODES).collect().await
    }

    /// Returns the HTTP status and the body of the response of `node`.
    async fn send(&self, node: NodeId) -> Result<(u16, Vec<u8>), ApiError> {
        let member = self.daemon.cluster()?;
        let request = StreamRequest {
            from: member.me,
            to: node,
            socket: LocalSocket::Api(self.role),
            caller: self.caller.clone(),
            method: self.method.to_string(),
            path: self.path.clone(),
        };

        let call = Box::pin(async {
            let _permit = IN_FLIGHT.acquire().await;
            let mut stream = NodeStream::open(&member, &request).await?;
            let response = api_call::exchange(&mut stream.io, &self.path, &self.body).await;
            response.map_err(|e| self.unavailable_error(node, &format!("did not finish its answer: {e}")))
        });
        let response = timeout_at(Instant::now() + self.timeout, call).await;
        response.map_err(|_| self.unavailable_error(node, &format!("did not answer within {:?}", self.timeout)))?
    }

    fn unavailable_error(&self, node: NodeId, why: &str) -> ApiError {
        ApiError::new(
            Code::Unavailable,
            format!("{} {why}", self.node_name(node)),
            "netctl node ls",
        )
        .about("node", node)
    }

    fn node_name(&self, node: NodeId) -> String {
        if let Some(member) = self.daemon.cluster_now()
            && let Some(known) = member.intent().nodes.get(&node)
        {
            return known.hostname.clone();
        }
        format!("node {node}")
    }
}
