//! Relays a client's request from a worker to the leader, over the worker's stream to the managers.
//!
//! The worker retries during an election. After a write, it delays the response until its own copy of the
//! cluster's state has the change. The leader caps the request's role by the setting `worker-access`.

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
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Limits relayed requests to half of what a manager runs for one node. The rest stays free for address blocks
/// and certificates.
static IN_FLIGHT: Semaphore = Semaphore::const_new(netd_rpc::MAX_REQUESTS / 2);

/// Relays `req` and returns the leader's response. `role` is the role that the route requires.
pub(crate) async fn relay(member: &ClusterMember, role: CallerRole, req: &Repeatable) -> Result<Response, ApiError> {
    let deadline = Instant::now() + RETRY_PERIOD;
    loop {
        let error = match send_once(member, role, req, deadline).await? {
            Ok((200, text)) => match decode_answer(&text) {
                Some((response, _)) if response.headers().contains_key(NOT_LEADER) => {
                    unavailable("no leader is reached")
                }
                Some((response, _)) if role == CallerRole::Read => return Ok(response),
                Some((response, revision)) => return Ok(catch_up(member, revision, response).await),
                None => ApiError::internal("the leader's answer", "it cannot be decoded"),
            },
            Ok((_, text)) => {
                serde_json::from_str(&text).unwrap_or_else(|e| ApiError::internal("a manager's answer", e))
            }
            Err(e) => e,
        };

        if !error.retryable || Instant::now() + RETRY_DELAY >= deadline {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sends the request once, and returns the status and body of the manager's reply.
///
/// The outer error is final: the time ran out before the request could be sent. The inner one may be retryable.
async fn send_once(
    member: &ClusterMember,
    role: CallerRole,
    req: &Repeatable,
    deadline: Instant,
) -> Result<Result<(u16, String), ApiError>, ApiError> {
    let connect_by = match role {
        CallerRole::Read => deadline.min(Instant::now() + READ_CONNECT_TIMEOUT),
        _ => deadline,
    };
    let mut connected = member.to_manager.connected();
    if !matches!(
        timeout_at(connect_by, connected.wait_for(|is_connected| *is_connected)).await,
        Ok(Ok(_))
    ) {
        return Err(unavailable("no manager is reached"));
    }

    let Ok(_permit) = timeout_at(deadline, IN_FLIGHT.acquire()).await else {
        return Err(unavailable(
            "the leader has not answered this worker's earlier requests",
        ));
    };

    if req.method.is_safe() {
        Ok(member.to_manager.query(encode_request(req)).await)
    } else {
        Ok(member.to_manager.relay_change(encode_request(req)).await)
    }
}

fn unavailable(message: &str) -> ApiError {
    ApiError::new(Code::Unavailable, message, "netctl cluster members")
}

/// Holds the answer back until the client can read its own write here.
async fn catch_up(member: &ClusterMember, AnsweredAt(revision): AnsweredAt, mut response: Response) -> Response {
    let mut intent = member.intent_changes();
    let has_caught_up = matches!(
        timeout(CATCH_UP_TIMEOUT, intent.wait_for(|intent| intent.revision >= revision)).await,
        Ok(Ok(_))
    );
    if !has_caught_up {
        let why = HeaderValue::from_static("this worker has not received the change yet");
        response.headers_mut().insert(STALE_HEADER, why);
    }
    response
}

/// Marks an answer from a worker's own view, if no manager keeps that view current.
pub(crate) fn mark_if_stale(member: &ClusterMember, mut response: Response) -> Response {
    // Gossip notices a silent manager long before the stream's heartbeats do.
    let health = member
        .leader()
        .and_then(|leader| member.facts().health.get(&leader).copied());
    if !*member.to_manager.connected().borrow() || matches!(health, Some(NodeHealth::Down | NodeHealth::DaemonDown)) {
        let why = HeaderValue::from_static("this worker reaches no manager");
        response.headers_mut().insert(STALE_HEADER, why);
    }
    response
}
