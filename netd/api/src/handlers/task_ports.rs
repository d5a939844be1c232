//! `POST /v1/tasks/ID/forward/PORT`: connects the client to a TCP port of a task on any node.
//!
//! `netctl forward` sends one such request for each connection. `ID` may also name a service, in which case netd
//! chooses one of its ready tasks. The task's node opens the connection; see `task_port` in `netd-peer`.

use std::{num::NonZeroU16, time::Duration};

use axum::{
    Extension,
    extract::{Path, State},
};
use cluster::view::{self, gateways::has_place_in_service};
use hyper_util::rt::TokioIo;
use model::{ApiError, Code, EndpointId, Name, NodeId, Proto, row::EndpointState};
use netd_gossip::facts::{self, EndpointFact};
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeStream, StreamRequest};
use netd_rpc::node_stream::{LocalSocket, TaskPort};
use netd_util::Backoff;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use super::services::unknown_service;
use crate::{
    ApiState,
    http::{
        answer::Fail,
        body::Body,
        upgrade::{Protocol, Switched, Upgrade},
    },
    pipeline::audit,
};

/// The most tasks that one attempt tries.
const MAX_TRIES: usize = 4;
/// The upper limit of `wait_ms`.
const MAX_WAIT: Duration = Duration::from_secs(20);
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LONGEST_RETRY: Duration = Duration::from_secs(1);

/// The protocol that carries the connection. The response names the chosen task in a header.
pub(crate) struct ForwardFrames(EndpointId);

impl Protocol for ForwardFrames {
    const NAME: &str = netd_support::tcp_forward::PROTOCOL;

    fn header(&self) -> Option<(&'static str, &str)> {
        Some(("netd-task", self.0.as_str()))
    }
}

/// How to open a forwarded connection.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct OpenForward {
    /// How long to wait for a ready task that listens on the port, in milliseconds. At most 20,000; default: 0.
    #[serde(default)]
    wait_ms: u64,
    /// Only check that a task listens, and do not connect to it.
    #[serde(default)]
    check: bool,
}

/// The tasks and the port that a request names.
struct Destination {
    service: Name,
    /// Set if the request names one task. That task need not be ready.
    only_task: Option<EndpointId>,
    port: NonZeroU16,
}

impl Destination {
    fn parse(id: &str, port: &str) -> Result<Destination, Fail> {
        let port = port.parse().map_err(|_| {
            Fail::new(
                Code::Invalid,
                format!("{port:?} is not a port"),
                "use a number from 1 to 65535",
            )
        })?;
        let task: EndpointId = id.parse()?;
        let (service, only_task) = match task.slot() {
            Some((service, _)) => (service, Some(task)),
            None => (id.parse()?, None),
        };
        Ok(Destination {
            service,
            only_task,
            port,
        })
    }
}

/// Connects to a task, and then copies bytes between the client and the task's node in the background.
pub(crate) async fn forward(
    State(daemon): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<ForwardFrames>,
    Path((id, port)): Path<(String, String)>,
    Body(options): Body<OpenForward>,
) -> Result<Switched<ForwardFrames>, Fail> {
    let destination = Destination::parse(&id, &port)?;
    let wait = Duration::from_millis(options.wait_ms);
    if wait > MAX_WAIT {
        let hint = format!("use at most {}", MAX_WAIT.as_millis());
        return Err(Fail::new(
            Code::Invalid,
            format!("wait_ms {} is too long", options.wait_ms),
            hint,
        ));
    }
    let member = daemon.cluster()?;
    caller.request_id = caller.request_id.as_deref().map(audit::truncate);

    // During an update or a restart, there may be a moment in which no task listens.
    let deadline = Instant::now() + wait;
    let mut backoff = Backoff::new(FIRST_RETRY, LONGEST_RETRY);
    let (task, stream) = loop {
        if !member.intent().services.contains_key(&destination.service) {
            return Err(unknown_service(&member, &destination.service));
        }
        match open_to_best_task(&member, &caller, &destination, options.check).await {
            Err(error) if awaits_a_task(&error) && Instant::now() < deadline => sleep(backoff.next_delay()).await,
            opened => break opened?,
        }
    };

    member.clone().spawn(async move {
        if let Ok(client) = upgrade.await {
            stream.splice(&member, TokioIo::new(client), || true).await;
        }
    });
    Ok(Switched(ForwardFrames(task)))
}

fn awaits_a_task(error: &ApiError) -> bool {
    matches!(error.reason.as_str(), "not_running" | "no_listener")
}

/// Tries the best tasks in turn. If none accepts, returns the error of the first.
async fn open_to_best_task(
    member: &ClusterMember,
    caller: &Caller,
    destination: &Destination,
    check: bool,
) -> Result<(EndpointId, NodeStream), ApiError> {
    let mut first_error = None;
    for (to, task) in rank_tasks(member, destination) {
        let request = StreamRequest {
            from: member.me,
            to,
            socket: LocalSocket::TaskPort(TaskPort {
                service: destination.service.clone(),
                task: task.clone(),
                port: destination.port,
                must_be_ready: destination.only_task.is_none(),
                check,
            }),
            caller: caller.clone(),
            method: "POST".to_owned(),
            path: format!("/v1/tasks/{task}/forward/{}", destination.port),
        };

        let error = match NodeStream::open(member, &request).await {
            Ok(stream) => return Ok((task, stream)),
            // `worker-access` refuses every other node too.
            Err(error) if error.code == Code::NotManager => return Err(error),
            Err(error) if error.code == Code::Unavailable => ApiError {
                message: format!("cannot forward to task {task}: {}", error.message),
                ..error
            },
            Err(error) => error,
        };
        tracing::debug!(%task, error = error.message, "a task took no forwarded connection");
        first_error.get_or_insert(error);
    }
    Err(first_error.unwrap_or_else(|| no_task_error(destination)))
}

/// Lists the tasks to try, best first.
///
/// The order is stable rather than balanced, so that the connections of one client reach one task while that lasts.
fn rank_tasks(member: &ClusterMember, destination: &Destination) -> Vec<(NodeId, EndpointId)> {
    let intent = member.intent();
    let facts = member.facts();
    let mut candidates: Vec<EndpointFact<'_>> = view::endpoints(&intent, &facts)
        .filter(|endpoint| is_candidate(destination, *endpoint))
        .filter(|endpoint| has_place_in_service(&intent, *endpoint) && facts::is_forwarding(&facts, endpoint.node))
        .collect();

    candidates.sort_by_cached_key(|endpoint| {
        let is_ready = endpoint.row.state == EndpointState::Ready && facts::is_usable(&facts, *endpoint);
        // A row lists only some ports, and none on loopback, so a task without the port is still worth a try.
        let lists_port = endpoint.row.listening.contains(&(Proto::Tcp, destination.port.get()));
        let is_local = endpoint.node == member.me;
        (!is_ready, !lists_port, !is_local, endpoint.row.slot)
    });
    let best = candidates.into_iter().take(MAX_TRIES);
    best.map(|endpoint| (endpoint.node, endpoint.id.clone())).collect()
}

fn is_candidate(destination: &Destination, endpoint: EndpointFact<'_>) -> bool {
    if endpoint.row.service.as_ref() != Some(&destination.service) {
        return false;
    }
    if let Some(task) = &destination.only_task {
        return endpoint.id == task;
    }

    // A task has an endpoint on each of its networks. The one on its first network bears the task's name.
    let slot = endpoint.row.slot;
    let is_primary = slot.is_none_or(|slot| *endpoint.id == EndpointId::task(&destination.service, slot));
    is_primary && endpoint.row.state == EndpointState::Ready
}

fn no_task_error(destination: &Destination) -> ApiError {
    let service = &destination.service;
    let message = match &destination.only_task {
        Some(task) => format!("task {task} is not running"),
        None => format!("service {service} has no ready task"),
    };
    ApiError::new(Code::Conflict, message, format!("netctl service ps {service}"))
        .because("not_running")
        .about("service", service)
}
