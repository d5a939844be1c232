//! Finds the running tasks of the proxy, and gives one new files.

use std::{io, time::Duration};

use model::{
    ApiError, Code, EndpointId, EndpointState, Intent, Name, NodeId, RowBody, RowKey,
    api::{Done, Exec, ExecFrame, RunnerRequest, TaskState},
};
use netd_https::{Bundle, proxy};
use netd_images::transfer::{broken, read_answer};
use netd_lifecycle::ClusterMember;
use netd_manager::Manager;
use netd_peer::{Caller, NodeStream};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

const PATIENCE: Duration = Duration::from_secs(30);

/// One run of a task that gets new connections.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProxyTask {
    node: NodeId,
    pub(super) hostname: String,
    id: EndpointId,
    pid: Option<u32>,
    /// `None` if it is about to be replaced, or its node does not report it.
    pub(super) networks: Option<Vec<Name>>,
}

/// Only tasks that the log has placed, so that no other node can ask for the keys.
pub(super) fn ready(c: &ClusterMember, m: &Manager, intent: &Intent) -> Vec<ProxyTask> {
    let Some(service) = proxy::find(intent) else {
        return Vec::new();
    };
    let (facts, reports, mut tasks) = (c.facts(), m.dispatcher.snapshot(), Vec::new());
    let placed = intent
        .placements
        .get(&proxy::name())
        .into_iter()
        .flat_map(|placed| placed.iter());
    for (&node, slots) in placed.filter(|(node, _)| cluster::view::is_reached(&facts, **node)) {
        for slot in slots.iter() {
            let id = EndpointId::task(&proxy::name(), slot);
            let row = facts
                .rows
                .get(&node)
                .and_then(|rows| rows.get(&RowKey::Endpoint(id.clone())));
            if !row.is_some_and(|row| matches!(&row.body, RowBody::Endpoint(e) if e.state == EndpointState::Ready)) {
                continue;
            }
            let ((spec, generation), status) = (
                service.template(slot),
                reports.get(&node).and_then(|received| received.report.tasks.get(&id)),
            );
            let current = status.filter(|status| status.state == TaskState::Running && status.generation == generation);
            tasks.push(ProxyTask {
                node,
                hostname: intent
                    .nodes
                    .get(&node)
                    .map(|node| node.hostname.clone())
                    .unwrap_or_default(),
                id,
                pid: current.and_then(|status| status.pid),
                networks: current.map(|_| spec.networks.clone()),
            });
        }
    }
    tasks
}

/// Caddy ignores a configuration that it has already, and keeps the old one if it refuses the new.
pub(super) async fn load(c: &ClusterMember, task: &ProxyTask, bundle: &Bundle) -> Result<(), ApiError> {
    let steps = async {
        let request = RunnerRequest::RewriteSecret {
            task: task.id.clone(),
            path: proxy::BUNDLE.into(),
            bytes: bundle.tar.len(),
        };
        let mut stream = NodeStream::to_runner(c, task.node, Caller::leader(), "/v1/https", &request).await?;
        stream.io.write_all(&bundle.tar).await.map_err(broken)?;
        stream.io.flush().await.map_err(broken)?;
        let Done {} = read_answer(&mut stream.io).await.map_err(broken)??;

        let request = RunnerRequest::Exec {
            task: task.id.clone(),
            exec: Exec {
                command: proxy::command("reload"),
                ..Exec::default()
            },
        };
        let mut stream = NodeStream::to_runner(c, task.node, Caller::leader(), "/v1/https", &request).await?;
        match failure(&mut stream.io).await.map_err(broken)? {
            Some(why) => Err(ApiError::new(Code::Unavailable, why, "netctl service logs netd-proxy")),
            None => Ok(()),
        }
    };
    timeout(PATIENCE, steps).await.unwrap_or_else(|e| Err(broken(e.into())))
}

/// Waits for the end of a command. Returns its last line if it has failed.
async fn failure(frames: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<String>> {
    let mut last = String::new();
    loop {
        let mut head = [0; 8];
        frames.read_exact(&mut head).await?;
        let (kind, length) = ExecFrame::decode_head(head)?;
        let mut payload = vec![0; length];
        frames.read_exact(&mut payload).await?;
        match ExecFrame::decode(kind, payload)? {
            ExecFrame::Stderr(text) => {
                if let Some(line) = String::from_utf8_lossy(&text).trim().lines().last() {
                    last = format!(": {line:.400}");
                }
            }
            ExecFrame::Exit(0) => return Ok(None),
            ExecFrame::Exit(status) => return Ok(Some(format!("caddy reload ended with status {status}{last}"))),
            ExecFrame::Error(why) => return Ok(Some(why)),
            _ => {}
        }
    }
}
