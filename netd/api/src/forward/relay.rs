//! A worker relays requests to the leader over its stream. The leader caps their role by the setting `worker-access`.

use std::time::Duration;

use axum::{http::HeaderValue, response::Response};
use model::{
    ApiError, Code,
    api::{CallerRole, NodeHealth, STALE_HEADER},
};
use netd_lifecycle::ClusterMember;
use netd_manager::leader_client::NOT_LEADER;
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::relay_wire::{AnsweredAt, decode_answer, encode_request};
use crate::http::repeatable::Repeatable;

/// No new attempt starts after this long.
const RETRY_PERIOD: Duration = Duration::from_secs(10);
/// How long a read waits for a stream.
const READ_CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Longest wait until this node's view has its own change.
const CATCH_UP: Duration = Duration::from_secs(5);

/// Half of the requests that a manager runs for one node. The rest stays free for address blocks and certificates.
static IN_FLIGHT: Semaphore = Semaphore::const_new(netd_rpc::MAX_REQUESTS / 2);

/// Returns the leader's answer. `role` is the one that the route needs.
pub(crate) async fn relay(c: &ClusterMember, role: CallerRole, req: &Repeatable) -> Result<Response, ApiError> {
    let until = Instant::now() + RETRY_PERIOD;
    loop {
        let error = match attempt(c, role, req, until).await? {
            Ok((200, text)) => match decode_answer(&text) {
                Some((answer, _)) if answer.headers().contains_key(NOT_LEADER) => unavailable("no leader is reached"),
                Some((answer, _)) if role == CallerRole::Read => return Ok(answer),
                Some((answer, revision)) => return Ok(catch_up(c, revision, answer).await),
                None => ApiError::internal("the leader's answer", "it cannot be decoded"),
            },
            Ok((_, text)) => {
                serde_json::from_str(&text).unwrap_or_else(|e| ApiError::internal("a manager's answer", e))
            }
            Err(e) => e,
        };
        if !error.retryable || Instant::now() + RETRY_DELAY >= until {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sends the request once. The outer error says that the time ran out before that.
async fn attempt(
    c: &ClusterMember,
    role: CallerRole,
    req: &Repeatable,
    until: Instant,
) -> Result<Result<(u16, String), ApiError>, ApiError> {
    let connect_by = match role {
        CallerRole::Read => until.min(Instant::now() + READ_CONNECT_TIMEOUT),
        _ => until,
    };
    let mut connected = c.to_manager.connected();
    if !matches!(timeout_at(connect_by, connected.wait_for(|is| *is)).await, Ok(Ok(_))) {
        return Err(unavailable("no manager is reached"));
    }
    let Ok(_permit) = timeout_at(until, IN_FLIGHT.acquire()).await else {
        return Err(unavailable(
            "the leader has not answered this worker's earlier requests",
        ));
    };
    if req.method.is_safe() {
        Ok(c.to_manager.query(encode_request(req)).await)
    } else {
        Ok(c.to_manager.relay_change(encode_request(req)).await)
    }
}

fn unavailable(message: &str) -> ApiError {
    ApiError::new(Code::Unavailable, message, "netctl cluster members")
}

/// Holds the answer back until the client can read its own write here.
async fn catch_up(c: &ClusterMember, AnsweredAt(revision): AnsweredAt, mut answer: Response) -> Response {
    let mut intent = c.intent_changes();
    if !matches!(
        timeout(CATCH_UP, intent.wait_for(|i| i.revision >= revision)).await,
        Ok(Ok(_))
    ) {
        let why = HeaderValue::from_static("this worker has not received the change yet");
        answer.headers_mut().insert(STALE_HEADER, why);
    }
    answer
}

/// Marks an answer from a worker's own view, if no manager keeps that view current.
pub(crate) fn mark_if_stale(c: &ClusterMember, mut answer: Response) -> Response {
    // Gossip notices a silent manager long before the stream's heartbeats do.
    let health = c.leader().and_then(|leader| c.facts().health.get(&leader).copied());
    if !*c.to_manager.connected().borrow() || matches!(health, Some(NodeHealth::Down | NodeHealth::DaemonDown)) {
        let why = HeaderValue::from_static("this worker reaches no manager");
        answer.headers_mut().insert(STALE_HEADER, why);
    }
    answer
}
