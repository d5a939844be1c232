//! Sends one caller's requests to the Docker engine of any node.
//!
//! A request for this node is handled in-process. For another node, the local netd opens a *stream*, an
//! authenticated byte connection, to the netd-docker-api there, and the request is tunnelled through it.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::{
    FutureExt, StreamExt,
    stream::{self, BoxStream},
};
use model::{
    ApiError, NodeId,
    api::{NodeHealth, REQUEST_HEADER},
};
use netd_swarm::{Error, Result};
use netd_util::IgnorePoison;
use serde_json::{Value, json};
use tokio::{net::UnixStream, time::timeout};

use crate::{
    access::Caller,
    api::Api,
    http::{self, Answer, Body, Request, tunnel},
    routes,
};

/// The label that is added to each container in a response, with the hostname of its node.
pub(super) const NODE_LABEL: &str = "netd.node";
/// How long a node may take to answer a list or a lookup.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than netd's own limits for a stream, so it ends only the wait for a frozen netd.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of nodes that one request asks at a time. netd allows a node 128 streams.
const FAN_OUT: usize = 32;
const MAX_REFUSAL_BYTES: usize = 64 << 10;
const STREAM_NAME: &str = "docker";

/// Returns the path of the socket to which netd connects the streams of other nodes.
pub(crate) fn stream_socket(netd_socket: &Path) -> PathBuf {
    netd_socket.with_file_name(format!("streams/{STREAM_NAME}.sock"))
}

#[derive(Default)]
pub(super) struct Node {
    /// The node's id, or `None` for this node.
    pub(super) remote: Option<NodeId>,
    pub(super) swarm_id: String,
    pub(super) name: String,
    is_down: bool,
}

impl Node {
    /// Sets [`NODE_LABEL`] in an object with `Labels`. Another node's answer may have any shape.
    pub(super) fn add_label(&self, object: &mut Value) {
        if let Some(object) = object.as_object_mut()
            && let labels @ (Value::Null | Value::Object(_)) = object.entry("Labels").or_insert(Value::Null)
        {
            labels[NODE_LABEL] = json!(self.name);
        }
    }

    fn failure(&self, status: u16, reason: impl std::fmt::Display) -> Error {
        Error::new(status, format!("node {}: {reason}", self.name))
    }
}

/// The cluster's engines, for the duration of one request.
pub(super) struct Engines<'a> {
    api: &'a Api,
    caller: &'a Caller,
    netd_socket: &'a Path,
    /// This node comes first, also outside a cluster.
    pub(super) nodes: Vec<Node>,
}

impl<'a> Engines<'a> {
    pub(super) async fn new(api: &'a Api, caller: &'a Caller, netd_socket: &'a Path) -> Engines<'a> {
        let cluster = api.mirror.member().await.unwrap_or_else(|_| api.mirror.last());
        let own_id = cluster.me().map(|node| node.id);
        let mut nodes = Vec::new();
        for info in cluster.nodes.values() {
            nodes.push(Node {
                remote: if Some(info.id) == own_id { None } else { Some(info.id) },
                swarm_id: netd_swarm::node::id(info),
                name: info.hostname.clone(),
                is_down: info.health == NodeHealth::Down,
            });
        }
        if own_id.is_none() {
            let name = nix::unistd::gethostname()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            nodes.push(Node {
                name,
                ..Node::default()
            });
        }

        nodes.sort_by_key(|node| node.remote);
        Engines {
            api,
            caller,
            netd_socket,
            nodes,
        }
    }

    /// Finds a node by its hostname, its id, or a prefix of its id.
    pub(super) fn find(&self, name: &str) -> Result<&Node> {
        netd_swarm::lookup(
            "node",
            name,
            self.nodes.iter().map(|node| (&node.swarm_id, &node.name, node)),
        )
    }

    /// Sends a request to one node. An error's message names the node.
    pub(super) async fn send(&self, node: &Node, request: Request) -> Answer {
        let Some(id) = node.remote else {
            return Ok(routes::answer(self.api, request).boxed().await);
        };
        if node.is_down {
            return Err(node.failure(503, "it is down"));
        }

        let opened = timeout(OPEN_TIMEOUT, self.open_stream(id))
            .await
            .unwrap_or_else(|e| Err(e.into()));
        let opened = opened.map_err(|e| node.failure(503, format!("the local netd does not answer: {e}")))?;
        let stream = opened.map_err(|e| match e.reason.as_str() {
            "no_socket" => node.failure(503, "it runs no netd-docker-api"),
            "role" | "worker_access" => node.failure(403, format!("{}; try: on a manager", e.message)),
            _ => node.failure(503, e.message),
        })?;

        let answer = http::exchange(stream, request).await;
        answer.map_err(|e| node.failure(502, format!("no answer: {e}; the request may have taken effect")))
    }

    /// Sends a request without a body to each node, and yields the answers as they arrive.
    pub(super) fn ask_each<'s, 'n: 's>(
        &'s self,
        nodes: Vec<&'n Node>,
        request: &'s Request,
        limit: Duration,
    ) -> BoxStream<'s, (&'n Node, Result<Value>)> {
        stream::iter(nodes)
            .map(move |node: &'n Node| async move { (node, self.fetch_json(node, request, limit).await) })
            .buffer_unordered(FAN_OUT)
            .boxed()
    }

    async fn fetch_json(&self, node: &Node, request: &Request, limit: Duration) -> Result<Value> {
        let exchange = async {
            let response = self.send(node, request.without_body()).await?;
            response
                .into_json()
                .await
                .map_err(|e| node.failure(e.status, e.message))
        };
        timeout(limit, exchange)
            .await
            .map_err(|_| node.failure(504, format!("no answer within {} s", limit.as_secs())))?
    }

    /// Asks the local netd for a stream to `node`. The outer error is a failure to reach netd, the inner one
    /// its refusal.
    async fn open_stream(&self, node: NodeId) -> io::Result<std::result::Result<UnixStream, ApiError>> {
        let mut request =
            Request::new("POST", &format!("/v1/nodes/{node}/stream")).with_json(&json!({"socket": STREAM_NAME}));
        request.headers.set("Connection", "upgrade");
        request.headers.set("Upgrade", "netd-stream");
        request.headers.set(Caller::HEADER, self.caller.to_json());
        if let Some(id) = &self.caller.request_id {
            request.headers.set(REQUEST_HEADER, id);
        }

        let response = http::exchange(UnixStream::connect(self.netd_socket).await?, request).await?;
        match response.body {
            Body::Raw(stream) if response.status == 101 => tunnel::connect(stream.into_inner().ignore_poison()).map(Ok),
            body => Ok(Err(serde_json::from_slice(&body.collect(MAX_REFUSAL_BYTES).await?)?)),
        }
    }
}
