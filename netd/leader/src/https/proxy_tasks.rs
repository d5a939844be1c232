//! Finds the running tasks of the proxy, and loads a new configuration into one without restarting it.
//!
//! The HTTPS controller calls both. A load goes through netd-run, the task runner on the task's node.

use std::{io, time::Duration};

use model::{
    ApiError, Code, EndpointId, EndpointState, Intent, Name, NodeId, RowBody, RowKey,
    api::{Done, Exec, ExecFrame, RunnerRequest, TaskState},
};
use netd_gossip::facts::Facts;
use netd_https::{Bundle, proxy};
use netd_images::transfer::{read_answer, stream_error};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use netd_peer::{Caller, NodeStream};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The path under which a load appears in the audit log of the task's node.
const AUDIT_PATH: &str = "/v1/https";

/// A task of the proxy that receives new connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProxyTask {
    pub(super) node: NodeId,
    pub(super) hostname: String,
    pub(super) id: EndpointId,
    /// Makes a restarted task differ from its earlier run.
    pub(super) pid: Option<u32>,
    /// The task's networks; `None` if the task is about to be replaced, or its node does not report it.
    pub(super) networks: Option<Vec<Name>>,
}

/// Returns the proxy's tasks that are on reachable nodes and have a ready endpoint.
///
/// Only tasks that the log has placed count, so that no node obtains private keys by claiming to run the proxy.
pub(super) fn find_ready(member: &ClusterMember, manager: &Manager, intent: &Intent) -> Vec<ProxyTask> {
    let Some(service) = proxy::find(intent) else {
        return Vec::new();
    };
    let facts = member.facts();
    let reports = manager.dispatcher.snapshot();

    let mut tasks = Vec::new();
    for (&node, slots) in intent.placements.get(&proxy::name()).into_iter().flatten() {
        if !netd_gossip::facts::is_reached(&facts, node) {
            continue;
        }
        let hostname = intent.nodes.get(&node).map_or("", |node| &node.hostname);
        for slot in slots.iter() {
            let id = EndpointId::task(&proxy::name(), slot);
            if !is_endpoint_ready(&facts, node, &id) {
                continue;
            }

            let (spec, generation) = service.template(slot);
            let current_run = reports
                .get(&node)
                .and_then(|received| received.report.tasks.get(&id))
                .filter(|status| status.state == TaskState::Running && status.generation == generation);
            tasks.push(ProxyTask {
                node,
                hostname: hostname.to_owned(),
                id,
                pid: current_run.and_then(|status| status.pid),
                networks: current_run.map(|_| spec.networks.clone()),
            });
        }
    }
    tasks
}

fn is_endpoint_ready(facts: &Facts, node: NodeId, id: &EndpointId) -> bool {
    let key = RowKey::Endpoint(id.clone());
    let row = facts.rows.get(&node).and_then(|rows| rows.get(&key));
    row.is_some_and(|row| matches!(&row.body, RowBody::Endpoint(endpoint) if endpoint.state == EndpointState::Ready))
}

/// Writes `bundle` into the task's secret file, and makes Caddy reload it.
///
/// This is safe to repeat: Caddy ignores a configuration that it has already, and keeps the old one if it refuses
/// the new one.
pub(super) async fn load_bundle(member: &ClusterMember, task: &ProxyTask, bundle: &Bundle) -> Result<(), ApiError> {
    let load = async {
        write_bundle(member, task, bundle).await?;
        let _handover = start_handover(member, task).await;
        reload_caddy(member, task).await
    };
    timeout(LOAD_TIMEOUT, load)
        .await
        .map_err(|elapsed| stream_error(elapsed.into()))?
}

async fn write_bundle(member: &ClusterMember, task: &ProxyTask, bundle: &Bundle) -> Result<(), ApiError> {
    let request = RunnerRequest::RewriteSecret {
        task: task.id.clone(),
        path: proxy::BUNDLE_PATH.into(),
        bytes: bundle.tar.len(),
    };
    let mut stream = NodeStream::to_runner(member, task.node, Caller::leader(), AUDIT_PATH, &request).await?;
    stream.io.write_all(&bundle.tar).await.map_err(stream_error)?;
    stream.io.flush().await.map_err(stream_error)?;
    let Done {} = read_answer(&mut stream.io).await.map_err(stream_error)??;
    Ok(())
}

/// Has the runner close Caddy's old sockets during the reload that follows, for as long as the result is kept.
///
/// The reload must happen even without that, which costs only the connections that are in their handshake.
async fn start_handover(member: &ClusterMember, task: &ProxyTask) -> Option<NodeStream> {
    let request = RunnerRequest::HandOverListeners { task: task.id.clone() };
    NodeStream::to_runner(member, task.node, Caller::leader(), AUDIT_PATH, &request)
        .await
        .inspect_err(|e| tracing::debug!("{} reloads without a handover: {}", task.id, e.message))
        .ok()
}

async fn reload_caddy(member: &ClusterMember, task: &ProxyTask) -> Result<(), ApiError> {
    let request = RunnerRequest::Exec {
        task: task.id.clone(),
        exec: Exec {
            command: proxy::command("reload"),
            ..Exec::default()
        },
    };
    let mut stream = NodeStream::to_runner(member, task.node, Caller::leader(), AUDIT_PATH, &request).await?;
    match wait_for_exit(&mut stream.io).await.map_err(stream_error)? {
        Some(why) => Err(ApiError::new(Code::Unavailable, why, "netctl service logs netd-proxy")),
        None => Ok(()),
    }
}

/// Reads the output of `caddy reload` until it ends. Returns the reason for its failure, or `None` on success.
async fn wait_for_exit(frames: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<String>> {
    let mut last_stderr_line = String::new();
    loop {
        let mut head = [0; 8];
        frames.read_exact(&mut head).await?;
        let (kind, length) = ExecFrame::decode_head(head)?;
        let mut payload = vec![0; length];
        frames.read_exact(&mut payload).await?;

        match ExecFrame::decode(kind, payload)? {
            ExecFrame::Stderr(text) => {
                if let Some(line) = String::from_utf8_lossy(&text).trim().lines().last() {
                    last_stderr_line = format!(": {line:.400}");
                }
            }
            ExecFrame::Exit(0) => return Ok(None),
            ExecFrame::Exit(status) => {
                return Ok(Some(format!(
                    "caddy reload ended with status {status}{last_stderr_line}"
                )));
            }
            ExecFrame::Error(why) => return Ok(Some(why)),
            _ => {}
        }
    }
}
