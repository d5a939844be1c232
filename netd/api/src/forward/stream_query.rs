//! Reads that travel over a node's stream to its manager, since managers take no HTTP from workers.
//!
//! A client's request travels whole, as `relay_wire` defines. The daemon's own reads, and those that any manager
//! answers, are the bare path of a GET: a manager takes a relayed request only for a public route.

use std::{sync::Arc, time::Duration};

use axum::{
    Router,
    body::Body,
    extract::Request,
    http::header,
    response::{IntoResponse, Response},
};
use cluster::view;
use model::{ApiError, Code, NodeId, api::CallerRole};
use netd_gossip::facts::{self, Facts};
use netd_lifecycle::ClusterMember;
use netd_manager::{Manager, leader_client::NOT_LEADER};
use netd_peer::Caller;
use serde::de::DeserializeOwned;
use tower::ServiceExt;

use super::relay_wire::{self, Relayed};
use crate::http::answer::Fail;

/// The route for the reasons why rollouts are stuck.
pub(crate) const STUCK_PATH: &str = "/internal/stuck";
/// The route for the failing and completed tasks of each service.
pub(crate) const TASK_TROUBLE_PATH: &str = "/internal/task-trouble";

/// Marks a request that came as a query.
#[derive(Clone, Copy)]
pub(crate) struct FromStream;

/// Reads a value that only the leader has: with `read` if this node leads, otherwise by sending `query`.
///
/// Does not wait for an election, because the callers must respond even without managers.
pub(crate) async fn query_leader<T: DeserializeOwned>(
    member: &ClusterMember,
    query: &str,
    read: impl FnOnce(&Manager) -> T,
) -> Result<T, ApiError> {
    match member.leading() {
        Some(manager) => Ok(read(&manager)),
        None => tokio::select! {
            biased;
            response = query_manager(member, query) => response,
            () = wait_for_leader_loss(member) => {
                Err(ApiError::new(Code::Unavailable, "no manager is reached", "netctl doctor"))
            }
        },
    }
}

/// Completes shortly after gossip has lost contact with the leader.
///
/// Gossip notices that long before the stream's heartbeats do, and `netctl status` is needed most at such a
/// time.
async fn wait_for_leader_loss(member: &ClusterMember) {
    /// The stream may work although gossip does not.
    const GRACE_PERIOD: Duration = Duration::from_secs(1);
    let is_lost = |facts: &Arc<Facts>| {
        view::is_stuck(facts, member.me) || member.leader().is_some_and(|leader| !facts::is_reached(facts, leader))
    };
    // An error means that this node stops.
    let _ = member.facts_changes().wait_for(is_lost).await;
    tokio::time::sleep(GRACE_PERIOD).await;
}

/// Asks the manager at the other end of this node's stream.
pub(crate) async fn query_manager<T: DeserializeOwned>(member: &ClusterMember, query: &str) -> Result<T, ApiError> {
    serde_json::from_str(&send_query(member, query).await?).map_err(|e| ApiError::internal("a manager's answer", e))
}

/// Sends a query, and returns the body of a successful reply.
async fn send_query(member: &ClusterMember, query: &str) -> Result<String, ApiError> {
    let unavailable = || ApiError::new(Code::Unavailable, "no manager is reached", "netctl cluster members");
    if !*member.to_manager.connected().borrow() {
        return Err(unavailable());
    }
    match member.to_manager.query(query).await? {
        (200, body) => Ok(body),
        (_, body) => Err(serde_json::from_str(&body).unwrap_or_else(|_| unavailable())),
    }
}

/// Passes on a GET that any manager answers.
pub(crate) async fn pass(member: &ClusterMember, path: &str) -> Result<Response, Fail> {
    let body = send_query(member, path).await?;
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Answers another node's query: HTTP status and JSON body.
pub async fn query(router: Router, node: NodeId, query: String) -> (u16, String) {
    match run_query(router, node, &query).await {
        Ok(reply) => reply,
        Err(e) => (e.code.http(), serde_json::to_string(&e).unwrap_or_default()),
    }
}

async fn run_query(router: Router, node: NodeId, query: &str) -> Result<(u16, String), ApiError> {
    let request = relay_wire::decode_request(query).or_else(|| parse_bare_path(query));
    let mut request = request.ok_or_else(|| not_offered(query))?;
    let caller = Caller::forwarded_by(node, request.headers(), CallerRole::Read);
    request.extensions_mut().insert(caller);
    let relayed = request.extensions().get::<Relayed>().is_some();

    let Ok(response) = router.oneshot(request).await;
    if relayed {
        // The handler's status travels inside the encoded response.
        return Ok((200, relay_wire::encode_answer(response).await?));
    }
    if response.headers().contains_key(NOT_LEADER) {
        return Err(ApiError::new(
            Code::Unavailable,
            "the manager that was asked is not the leader",
            "again in a moment; netctl cluster members",
        ));
    }

    let status = response.status().as_u16();
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
    let body = body.map_err(|e| ApiError::internal("the answer", e))?;
    Ok((status, String::from_utf8_lossy(&body).into_owned()))
}

/// Turns a bare path into a GET that is marked [`FromStream`]. Returns `None` if `query` is not a path.
pub(crate) fn parse_bare_path(query: &str) -> Option<Request> {
    if !query.starts_with('/') {
        return None;
    }
    Request::get(query).extension(FromStream).body(Body::empty()).ok()
}

pub(crate) fn not_offered(query: &str) -> ApiError {
    ApiError::new(
        Code::NotFound,
        format!("{query} is not answered for other nodes"),
        "the same command on a manager",
    )
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConvergenceQuery {
    #[serde(default)]
    pub(crate) revision: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_marked_requests() {
        for (query, want) in [
            (STUCK_PATH, "GET /internal/stuck"),
            (TASK_TROUBLE_PATH, "GET /internal/task-trouble"),
            ("/v1/nodes/n+2/tasks", "GET /v1/nodes/n+2/tasks"),
            ("/v1/convergence?revision=7", "GET /v1/convergence?revision=7"),
        ] {
            let request = parse_bare_path(query).unwrap();
            assert_eq!(format!("{} {}", request.method(), request.uri()), want);
            assert!(request.extensions().get::<FromStream>().is_some());
        }
        for query in ["", "other", "logs web", "logs web/scale? {}", "/a b"] {
            assert!(parse_bare_path(query).is_none(), "{query}");
        }
    }
}
