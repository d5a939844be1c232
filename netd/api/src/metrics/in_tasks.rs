//! Serves the metrics of all nodes inside the tasks of services with `read_metrics`.
//!
//! Like the DNS server, the listener is on the task's own loopback. So a monitor needs no socket of netd, and no node
//! opens a port.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{Path, State},
    response::Response,
    routing::get,
};
use kernel::netns::{self, Netns, NetnsId};
use model::{
    EndpointId,
    api::CallerRole,
    error::chain,
    problem::{Cause, Problem},
};
use netd_agent::dns_server;
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeCall};
use netd_support::problems::Reporter;
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    task::{JoinSet, spawn_blocking},
    time::sleep,
};

use super::listener;
use crate::{
    ApiState,
    http::{answer::Fail, node_ref},
};

/// The listener's address in each task. netd does not count a listener on this IP as one of the task's own.
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(dns_server::ADDRESS), 9377);
/// Shortest time between two passes, and the wait after a failure.
const PASS_INTERVAL: Duration = Duration::from_millis(500);

/// The accept loop in each network namespace. Dropping a set closes its listener.
type Listeners = BTreeMap<NetnsId, JoinSet<()>>;

/// Keeps one listener in the network namespace of each task with `read_metrics`.
pub(super) async fn serve(daemon: &ApiState, member: &ClusterMember) {
    let router = Router::new()
        .route("/targets", get(targets))
        .route("/nodes/{node}/metrics", get(node_metrics))
        .with_state(daemon.clone());

    // Each change of an endpoint or a service ends in a pass of the reconciler.
    let mut passes = member.reconcile_changes();
    let mut listeners = Listeners::new();
    let reporter = Reporter::new(Cause::Configuration);
    loop {
        passes.mark_unchanged();
        let problem = update_listeners(member, &router, &mut listeners).await;
        reporter.set(problem.clone());

        sleep(PASS_INTERVAL).await;
        if problem.is_none() && passes.changed().await.is_err() {
            return;
        }
    }
}

/// Opens the missing listeners, and closes those that are no longer needed. Returns the last failure, if any.
async fn update_listeners(member: &ClusterMember, router: &Router, listeners: &mut Listeners) -> Option<Problem> {
    let mut previous = std::mem::take(listeners);
    let mut problem = None;
    for (id, netns) in open_namespaces(member).await {
        // Several paths may lead to one namespace.
        let key = netns.id();
        let listener = match previous.remove(&key).or_else(|| listeners.remove(&key)) {
            Some(listener) => Ok(listener),
            None => listen(netns, router.clone()).await,
        };

        match listener {
            Ok(listener) => {
                listeners.insert(key, listener);
            }
            Err(e) => {
                problem = Some(Problem::new(
                    format!("cannot serve metrics on {ADDRESS} in {id}: {}", chain(&e)),
                    "give the task's own listener another port",
                ));
            }
        }
    }
    problem
}

/// Opens the namespaces that need a listener. Skips one that cannot be opened, which the reconciler reports.
async fn open_namespaces(member: &ClusterMember) -> Vec<(EndpointId, Netns)> {
    let paths = namespace_paths(member);
    if paths.is_empty() {
        return Vec::new();
    }
    let opened = paths
        .into_iter()
        .filter_map(|(path, id)| Some((id, Netns::open(&path).ok()?)));
    spawn_blocking(|| opened.collect()).await.unwrap_or_default()
}

fn namespace_paths(member: &ClusterMember) -> BTreeMap<PathBuf, EndpointId> {
    let intent = member.intent();
    let mut paths = BTreeMap::new();
    for (id, endpoint) in member.endpoints().all() {
        let service = endpoint.service.as_ref().and_then(|name| intent.services.get(name));
        let reads_metrics = service.is_some_and(|service| service.spec.read_metrics);
        if reads_metrics && !endpoint.ended && endpoint.primary.is_none() {
            paths.insert(endpoint.netns.clone(), id.clone());
        }
    }
    paths
}

async fn listen(netns: Netns, router: Router) -> io::Result<JoinSet<()>> {
    let bound = spawn_blocking(move || netns::run_in(&netns, || std::net::TcpListener::bind(ADDRESS))).await?;
    let socket = bound.map_err(io::Error::other)??;
    socket.set_nonblocking(true)?;
    let socket = TcpListener::from_std(socket)?;
    Ok(JoinSet::from_iter([listener::accept(socket, ADDRESS, router)]))
}

/// The nodes in the format of Prometheus's `http_sd_configs`. Dead ones stay, so that their `up` is 0.
async fn targets(State(daemon): State<ApiState>) -> Result<Json<Vec<Value>>, Fail> {
    let intent = daemon.cluster()?.intent();
    let mut hostname_counts = BTreeMap::<&str, usize>::new();
    for node in intent.nodes.values() {
        *hostname_counts.entry(&node.hostname).or_default() += 1;
    }

    let all = intent.nodes.iter().map(|(id, node)| {
        let instance = match hostname_counts.get(node.hostname.as_str()) {
            Some(1) => node.hostname.clone(),
            _ => format!("{}{id}", node.hostname),
        };
        let labels = json!({"instance": instance, "__metrics_path__": format!("/nodes/{id}/metrics")});
        json!({"targets": [ADDRESS], "labels": labels})
    });
    Ok(Json(all.collect()))
}

/// Fetches the metrics of one node on behalf of the task.
async fn node_metrics(State(daemon): State<ApiState>, Path(node): Path<String>) -> Result<Response, Fail> {
    let node = node_ref::find_node(&*daemon.cluster()?, &node)?;
    let caller = Caller {
        role: Some(CallerRole::Read),
        ..Caller::default()
    };
    Ok(NodeCall::get(&daemon, &caller, "/v1/metrics").relay(node, true).await?)
}
