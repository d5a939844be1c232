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
use cluster::{rows::Facts, view};
use model::{ApiError, Code, NodeId, api::CallerRole};
use netd_lifecycle::ClusterMember;
use netd_manager::{Manager, leader_client::NOT_LEADER};
use netd_peer::Caller;
use serde::de::DeserializeOwned;
use tower::ServiceExt;

use super::relay_wire::{self, Relayed};
use crate::http::answer::Fail;

/// The route for the reasons why rollouts are stuck.
pub(crate) const STUCK: &str = "/internal/stuck";
/// The route for the failing and completed tasks of each service.
pub(crate) const TROUBLE: &str = "/internal/task-trouble";

/// Marks a request that came as a query.
#[derive(Clone, Copy)]
pub(crate) struct FromStream;

/// The leader's part of an answer that this node must give even without managers. Waits for no election.
pub(crate) async fn from_leader<T: DeserializeOwned>(
    c: &ClusterMember,
    query: &str,
    read: impl FnOnce(&Manager) -> T,
) -> Result<T, ApiError> {
    match c.leading() {
        Some(m) => Ok(read(&m)),
        None => tokio::select! {
            biased;
            answer = from_manager(c, query) => answer,
            () = loss_of_leader(c) => Err(ApiError::new(Code::Unavailable, "no manager is reached", "netctl doctor")),
        },
    }
}

/// Gossip knows long before the stream's heartbeats that no answer will come, and `status` is needed most then.
async fn loss_of_leader(c: &ClusterMember) {
    /// The stream may work although gossip does not.
    const LAST_CHANCE: Duration = Duration::from_secs(1);
    let is_lost = |facts: &Arc<Facts>| {
        view::is_stuck(facts, c.me) || c.leader().is_some_and(|leader| !view::is_reached(facts, leader))
    };
    // An error means that this node stops.
    let _ = c.facts_changes().wait_for(is_lost).await;
    tokio::time::sleep(LAST_CHANCE).await;
}

/// Asks the manager at the other end of this node's stream.
pub(crate) async fn from_manager<T: DeserializeOwned>(c: &ClusterMember, query: &str) -> Result<T, ApiError> {
    serde_json::from_str(&send(c, query).await?).map_err(|e| ApiError::internal("a manager's answer", e))
}

async fn send(c: &ClusterMember, query: &str) -> Result<String, ApiError> {
    let away = || ApiError::new(Code::Unavailable, "no manager is reached", "netctl cluster members");
    if !*c.to_manager.connected().borrow() {
        return Err(away());
    }
    match c.to_manager.query(query).await? {
        (200, body) => Ok(body),
        (_, body) => Err(serde_json::from_str(&body).unwrap_or_else(|_| away())),
    }
}

/// Passes on a GET that any manager answers.
pub(crate) async fn pass(c: &ClusterMember, path: &str) -> Result<Response, Fail> {
    let body = send(c, path).await?;
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Answers another node's query: HTTP status and JSON body.
pub async fn query(router: Router, node: NodeId, query: String) -> (u16, String) {
    let answer = async {
        let request = relay_wire::decode_request(&query).or_else(|| request(&query));
        let mut request = request.ok_or_else(|| not_offered(&query))?;
        let caller = Caller::forwarded_by(node, request.headers(), CallerRole::Read);
        request.extensions_mut().insert(caller);
        let relayed = request.extensions().get::<Relayed>().is_some();
        let Ok(answer) = router.oneshot(request).await;
        if relayed {
            return Ok((200, relay_wire::encode_answer(answer).await?));
        }
        if answer.headers().contains_key(NOT_LEADER) {
            return Err(ApiError::new(
                Code::Unavailable,
                "the manager that was asked is not the leader",
                "again in a moment; netctl cluster members",
            ));
        }
        let status = answer.status().as_u16();
        let body = axum::body::to_bytes(answer.into_body(), usize::MAX).await;
        let body = body.map_err(|e| ApiError::internal("the answer", e))?;
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    answer
        .await
        .unwrap_or_else(|e| (e.code.http(), serde_json::to_string(&e).unwrap_or_default()))
}

/// Turns a bare path into a GET that is marked [`FromStream`]. Returns `None` if `query` is not a path.
pub(crate) fn request(query: &str) -> Option<Request> {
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
            (STUCK, "GET /internal/stuck"),
            (TROUBLE, "GET /internal/task-trouble"),
            ("/v1/nodes/n+2/tasks", "GET /v1/nodes/n+2/tasks"),
            ("/v1/convergence?revision=7", "GET /v1/convergence?revision=7"),
        ] {
            let request = request(query).unwrap();
            assert_eq!(format!("{} {}", request.method(), request.uri()), want);
            assert!(request.extensions().get::<FromStream>().is_some());
        }
        for query in ["", "other", "logs web", "logs web/scale? {}", "/a b"] {
            assert!(request(query).is_none(), "{query}");
        }
    }
}
