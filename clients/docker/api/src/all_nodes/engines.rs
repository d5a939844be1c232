//! Sends one caller's requests to the engine of any node.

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
    api::{NodeHealth, NodeInfo, REQUEST_HEADER},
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

pub(super) const NODE_LABEL: &str = "netd.node";
/// A node's time to answer a list or a lookup.
pub(super) const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than netd's own limits for a stream, so it ends only the wait for a frozen netd.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Nodes that one request asks at a time. netd allows a node 128 streams.
const FAN_OUT: usize = 32;
const MAX_REFUSAL: usize = 64 << 10;
const STREAM_NAME: &str = "docker";

/// The socket to which netd connects the streams of other nodes.
pub(crate) fn stream_socket(netd_socket: &Path) -> PathBuf {
    netd_socket.with_file_name(format!("streams/{STREAM_NAME}.sock"))
}

#[derive(Default)]
pub(super) struct Node {
    /// `None` for this node.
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

    fn failure(&self, status: u16, why: impl std::fmt::Display) -> Error {
        Error::new(status, format!("node {}: {why}", self.name))
    }
}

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
        let me = cluster.me().map(|me| me.id);
        let node = |info: &NodeInfo| Node {
            remote: Some(info.id).filter(|id| Some(*id) != me),
            swarm_id: netd_swarm::node::id(info),
            name: info.hostname.clone(),
            is_down: info.health == NodeHealth::Down,
        };
        let mut nodes: Vec<Node> = cluster.nodes.values().map(node).collect();
        if me.is_none() {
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

    /// By host name, id or prefix of an id.
    pub(super) fn find(&self, name: &str) -> Result<&Node> {
        netd_swarm::lookup(
            "node",
            name,
            self.nodes.iter().map(|node| (&node.swarm_id, &node.name, node)),
        )
    }

    pub(super) async fn send(&self, node: &Node, request: Request) -> Answer {
        let Some(id) = node.remote else {
            return Ok(routes::answer(self.api, request).boxed().await);
        };
        if node.is_down {
            return Err(node.failure(503, "it is down"));
        }
        let opened = timeout(OPEN_TIMEOUT, self.open(id))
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
    pub(super) fn ask<'s, 'n: 's>(
        &'s self,
        nodes: Vec<&'n Node>,
        request: &'s Request,
        limit: Duration,
    ) -> BoxStream<'s, (&'n Node, Result<Value>)> {
        let ask = move |node: &'n Node| async move {
            let exchange = async {
                let json = self.send(node, request.without_body()).await?.into_json().await;
                json.map_err(|e| node.failure(e.status, e.message))
            };
            let slow = |_| Err(node.failure(504, format!("no answer within {} s", limit.as_secs())));
            (node, timeout(limit, exchange).await.unwrap_or_else(slow))
        };
        stream::iter(nodes).map(ask).buffer_unordered(FAN_OUT).boxed()
    }

    /// The inner error is netd's refusal.
    async fn open(&self, node: NodeId) -> io::Result<std::result::Result<UnixStream, ApiError>> {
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
            body => Ok(Err(serde_json::from_slice(&body.collect(MAX_REFUSAL).await?)?)),
        }
    }
}
