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
use model::{EndpointId, api::CallerRole, error::chain};
use netd_agent::dns_server;
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeCall};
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

/// The key of this module's problem in `netctl status`.
pub(super) const PROBLEM: &str = "metrics in tasks";
/// netd counts no listener on this address as the task's own.
const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(dns_server::ADDRESS), 9377);
/// Shortest time between two passes, and the wait after a failure.
const PAUSE: Duration = Duration::from_millis(500);

/// Dropping a set closes its listener.
type Listeners = BTreeMap<NetnsId, JoinSet<()>>;

/// Keeps one listener in each such namespace.
pub(super) async fn serve(d: &ApiState, c: &ClusterMember) {
    let router = Router::new()
        .route("/targets", get(targets))
        .route("/nodes/{node}/metrics", get(of_node))
        .with_state(d.clone());
    // Each change of an endpoint or a service ends in a pass of the reconciler.
    let mut passes = c.reconcile_changes();
    let mut listeners = Listeners::new();
    loop {
        passes.mark_unchanged();
        let (mut before, mut problem) = (std::mem::take(&mut listeners), None);
        for (id, netns) in namespaces(c).await {
            let key = netns.id();
            let running = match before.remove(&key).or_else(|| listeners.remove(&key)) {
                Some(running) => Ok(running),
                None => listen(netns, router.clone()).await,
            };
            match running {
                Ok(running) => drop(listeners.insert(key, running)),
                Err(e) => {
                    problem = Some(format!(
                        "cannot serve metrics on {ADDRESS} in {id}: {}; hint: give the task's own listener another port",
                        chain(&e)
                    ))
                }
            }
        }
        drop(before);
        d.set_problem(PROBLEM, problem.clone());
        sleep(PAUSE).await;
        if problem.is_none() && passes.changed().await.is_err() {
            return;
        }
    }
}

/// Skips a namespace that cannot be opened, which the reconciler reports.
async fn namespaces(c: &ClusterMember) -> Vec<(EndpointId, Netns)> {
    let paths = paths(c);
    if paths.is_empty() {
        return Vec::new();
    }
    let opened = paths
        .into_iter()
        .filter_map(|(path, id)| Some((id, Netns::open(&path).ok()?)));
    spawn_blocking(|| opened.collect()).await.unwrap_or_default()
}

fn paths(c: &ClusterMember) -> BTreeMap<PathBuf, EndpointId> {
    let intent = c.intent();
    let mut paths = BTreeMap::new();
    for (id, e) in c.endpoints().all() {
        let service = e.service.as_ref().and_then(|name| intent.services.get(name));
        if !e.ended && e.primary.is_none() && service.is_some_and(|s| s.spec.fields.read_metrics) {
            paths.insert(e.netns.clone(), id.clone());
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
async fn targets(State(d): State<ApiState>) -> Result<Json<Vec<Value>>, Fail> {
    let intent = d.cluster()?.intent();
    let mut namesakes = BTreeMap::<&str, usize>::new();
    for node in intent.nodes.values() {
        *namesakes.entry(&node.hostname).or_default() += 1;
    }
    let all = intent.nodes.iter().map(|(id, node)| {
        let instance = match namesakes.get(node.hostname.as_str()) {
            Some(1) => node.hostname.clone(),
            _ => format!("{}{id}", node.hostname),
        };
        let labels = json!({"instance": instance, "__metrics_path__": format!("/nodes/{id}/metrics")});
        json!({"targets": [ADDRESS], "labels": labels})
    });
    Ok(Json(all.collect()))
}

async fn of_node(State(d): State<ApiState>, Path(node): Path<String>) -> Result<Response, Fail> {
    let node = node_ref::find(&*d.cluster()?, &node)?;
    let caller = Caller {
        role: Some(CallerRole::Read),
        ..Caller::default()
    };
    Ok(NodeCall::get(&d, &caller, "/v1/metrics").relay(node, true).await?)
}
