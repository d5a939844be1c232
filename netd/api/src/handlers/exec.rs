//! `POST /v1/tasks/ID/exec`: finds the task, and connects the client to its runner.
//!
//! The runner is the program that has started the task, on this node or another. `ID` may also name a service,
//! in which case netd chooses one of its tasks.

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
        answer::{Fail, parse_segment},
        body::Body,
        upgrade::{Protocol, Switched, Upgrade},
    },
    pipeline::audit,
};

/// Tasks of a service that are tried for one request.
const MAX_TRIES: usize = 4;
/// Longest wait for the runner to start the command.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The protocol that carries a command's input and output. The response names the chosen task in a header.
pub(crate) struct ExecFrames(EndpointId);

impl Protocol for ExecFrames {
    const NAME: &str = EXEC_PROTOCOL;

    fn header(&self) -> Option<(&'static str, &str)> {
        Some(("netd-task", self.0.as_str()))
    }
}

/// Starts the command, and then copies bytes between the client and the runner in the background.
pub(crate) async fn exec(
    State(daemon): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<ExecFrames>,
    path: Path<String>,
    Body(exec): Body<Exec>,
) -> Result<Switched<ExecFrames>, Fail> {
    exec.check()?;
    let member = daemon.cluster()?;
    caller.request_id = caller.request_id.as_deref().map(audit::truncate);
    let (task, stream) = start_command(&member, &caller, &parse_segment(path)?, &exec).await?;

    member.clone().spawn(async move {
        if let Ok(client) = upgrade.await {
            stream.splice(&member, TokioIo::new(client), || true).await;
        }
    });
    Ok(Switched(ExecFrames(task)))
}

/// Starts the command in the task or service `id`, and returns the chosen task with the stream to its runner.
///
/// Tries another task only if the command has certainly not started, so that it never runs twice.
async fn start_command(
    member: &ClusterMember,
    caller: &Caller,
    id: &EndpointId,
    exec: &Exec,
) -> Result<(EndpointId, NodeStream), ApiError> {
    let unknown = || ApiError::new(Code::NotFound, format!("no task or service {id}"), "netctl task ls");
    let (service, slot) = match id.slot() {
        Some((service, slot)) => (service, Some(slot)),
        None => (id.as_str().parse().map_err(|_| unknown())?, None),
    };
    let intent = member.intent();
    let spec = &intent.services.get(&service).ok_or_else(unknown)?.spec;

    let mut first_error = None;
    for (to, task) in rank_tasks(member, &service, slot) {
        let request = StreamRequest {
            from: member.me,
            to,
            socket: LocalSocket::Runner(spec.runner.clone()),
            caller: caller.clone(),
            method: "POST".to_owned(),
            path: format!("/v1/tasks/{task}/exec"),
        };
        let command = RunnerRequest::Exec {
            task: task.clone(),
            exec: exec.clone(),
        };

        let error = match NodeStream::open(member, &request).await {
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
        None if !spec.has_tasks() => ApiError {
            code: Code::Conflict,
            ..ApiError::without_tasks(&service, "run a command in them").because("not_running")
        },
        None => ApiError::new(
            Code::Conflict,
            format!("service {service} has no running task"),
            format!("netctl service ps {service}"),
        )
        .because("not_running")
        .about("service", &service),
    }))
}

/// Lists the tasks to try, best first. `only_slot` restricts them to one replica.
///
/// A task that runs here comes first, since it needs no other node. Ready tasks on healthy nodes follow.
fn rank_tasks(member: &ClusterMember, service: &Name, only_slot: Option<u32>) -> Vec<(NodeId, EndpointId)> {
    let intent = member.intent();
    let facts = member.facts();
    let places = [&intent.placements, &intent.leaving]
        .into_iter()
        .filter_map(|all| all.get(service));
    let mut tasks = Vec::new();
    for (node, slots) in places.flat_map(|placed| placed.iter()) {
        let slots = slots
            .iter()
            .filter(|slot| only_slot.is_none_or(|only_slot| only_slot == *slot));
        tasks.extend(slots.map(|slot| (*node, EndpointId::task(service, slot))));
    }

    tasks.sort_by_cached_key(|(node, task)| {
        let runs_here = *node == member.me && member.tasks().is_running(task) == Some(true);
        let is_node_healthy = facts.health.get(node) == Some(&NodeHealth::Ready);
        let row = facts
            .rows
            .get(node)
            .and_then(|rows| rows.get(&RowKey::Endpoint(task.clone())));
        let ready =
            row.map(|row| matches!(&row.body, RowBody::Endpoint(endpoint) if endpoint.state == EndpointState::Ready));
        std::cmp::Reverse((runs_here, is_node_healthy, ready))
    });
    tasks.truncate(MAX_TRIES);
    tasks
}
