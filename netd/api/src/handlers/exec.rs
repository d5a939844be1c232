//! `POST /v1/tasks/ID/exec`: finds the task, and connects the client to its runner.

use std::time::Duration;

use axum::{
    Extension,
    extract::{Path, State},
};
use hyper_util::rt::TokioIo;
use model::{
    ApiError, Code, EndpointId, Name, NodeId, RowBody, RowKey,
    api::{Done, EXEC_PROTOCOL, Exec, NodeHealth, RunnerRequest},
    row::EndpointState,
};
use netd_agent::runner_socket;
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeStream, StreamRequest};
use netd_rpc::node_stream::LocalSocket;

use crate::{
    ApiState,
    http::{
        answer::{Fail, segment},
        body::Body,
        upgrade::{Protocol, Switched, Upgrade},
    },
};

/// Tasks of a service that are tried for one request.
const MAX_TRIES: usize = 4;
/// Longest wait for the runner to start the command.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The frames of a command in this task.
pub(crate) struct ExecFrames(EndpointId);

impl Protocol for ExecFrames {
    const NAME: &str = EXEC_PROTOCOL;

    fn header(&self) -> Option<(&'static str, &str)> {
        Some(("netd-task", self.0.as_str()))
    }
}

pub(crate) async fn exec(
    State(d): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<ExecFrames>,
    path: Path<String>,
    Body(exec): Body<Exec>,
) -> Result<Switched<ExecFrames>, Fail> {
    exec.check()?;
    let c = d.cluster()?;
    caller.request_id = caller.request_id.map(|id| format!("{id:.512}"));
    let (task, stream) = start(&c, &caller, &segment(path)?, &exec).await?;
    c.clone().spawn(async move {
        if let Ok(client) = upgrade.await {
            stream.splice(&c, TokioIo::new(client), || true).await;
        }
    });
    Ok(Switched(ExecFrames(task)))
}

/// Moves on to the next task only if the command certainly has not started.
async fn start(
    c: &ClusterMember,
    caller: &Caller,
    id: &EndpointId,
    exec: &Exec,
) -> Result<(EndpointId, NodeStream), ApiError> {
    let unknown = || ApiError::new(Code::NotFound, format!("no task or service {id}"), "netctl task ls");
    let (service, slot) = match id.slot() {
        Some((service, slot)) => (service, Some(slot)),
        None => (id.as_str().parse().map_err(|_| unknown())?, None),
    };
    let runner = c
        .intent()
        .services
        .get(&service)
        .ok_or_else(unknown)?
        .spec
        .runner
        .clone();
    let mut first_error = None;
    for (to, task) in candidates(c, &service, slot) {
        let request = StreamRequest {
            from: c.me,
            to,
            socket: LocalSocket::Runner(runner.clone()),
            caller: caller.clone(),
            method: "POST".to_owned(),
            path: format!("/v1/tasks/{task}/exec"),
        };
        let command = RunnerRequest::Exec {
            task: task.clone(),
            exec: exec.clone(),
        };
        let error = match NodeStream::open(c, &request).await {
            Ok(mut stream) => match runner_socket::exchange(&mut stream.io, &command, START_TIMEOUT).await {
                Ok(Done {}) => return Ok((task, stream)),
                Err(e) if e.reason == "not_running" => e,
                Err(e) => return Err(ApiError { retryable: false, ..e }),
            },
            Err(e) if e.code == Code::NotManager => return Err(e),
            Err(e) => ApiError {
                message: format!("task {task}: {}", e.message),
                ..e
            },
        };
        first_error.get_or_insert(error);
    }
    Err(first_error.unwrap_or_else(|| match slot {
        Some(_) => unknown(),
        None => ApiError::new(
            Code::Conflict,
            format!("service {service} has no running task"),
            format!("netctl service ps {service}"),
        )
        .because("not_running")
        .about("service", &service),
    }))
}

/// From this node's view. A task that runs here comes first, since it needs no other node; then ready ones.
fn candidates(c: &ClusterMember, service: &Name, only: Option<u32>) -> Vec<(NodeId, EndpointId)> {
    let (intent, facts) = (c.intent(), c.facts());
    let places = [&intent.placements, &intent.leaving]
        .into_iter()
        .filter_map(|all| all.get(service));
    let mut tasks = Vec::new();
    for (node, slots) in places.flat_map(|placed| placed.iter()) {
        let slots = slots.iter().filter(|slot| only.is_none_or(|only| only == *slot));
        tasks.extend(slots.map(|slot| (*node, EndpointId::task(service, slot))));
    }
    tasks.sort_by_cached_key(|(node, task)| {
        let runs_here = *node == c.me && c.tasks().is_running(task) == Some(true);
        let answers = facts.health.get(node) == Some(&NodeHealth::Ready);
        let row = facts
            .rows
            .get(node)
            .and_then(|rows| rows.get(&RowKey::Endpoint(task.clone())));
        let ready = row.map(|row| matches!(&row.body, RowBody::Endpoint(e) if e.state == EndpointState::Ready));
        std::cmp::Reverse((runs_here, answers, ready))
    });
    tasks.truncate(MAX_TRIES);
    tasks
}
