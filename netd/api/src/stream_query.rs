//! Reads that travel over a node's stream to its manager, since managers take no HTTP from workers.
//!
//! A query is one line of text in the form that release 0.1 reads: mostly the path of a GET. The manager turns it back
//! into a request to its router. `relay_wire` defines the query that carries a whole request.

use axum::{
    RequestExt, Router,
    body::Body,
    extract::{Query, RawPathParams, Request},
    http::header,
    response::{IntoResponse, Response},
};
use model::{ApiError, Code, NodeId, api::CallerRole};
use netd_lifecycle::ClusterMember;
use netd_manager::{Manager, leader_client::NOT_LEADER};
use serde::de::DeserializeOwned;
use tower::ServiceExt;

use crate::{
    answer::Fail,
    caller::Caller,
    node_ref,
    relay_wire::{self, Relayed},
    repeatable::Repeatable,
};

/// The query and the route for the reasons why rollouts are stuck.
pub(crate) const STUCK: (&str, &str) = ("stuck", "/internal/stuck");
/// The query and the route for the failing and completed tasks of each service.
pub(crate) const TROUBLE: (&str, &str) = ("told", "/internal/task-trouble");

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
        None => from_manager(c, query).await,
    }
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

/// Passes on a request whose names and body its handler has checked.
pub(crate) async fn pass(c: &ClusterMember, route: &str, req: &Repeatable) -> Result<Response, Fail> {
    let mut request = req.rebuild();
    let params = request
        .extract_parts::<RawPathParams>()
        .await
        .map_err(|e| ApiError::internal("the path", e))?;
    let (key, name) = params.iter().next().unwrap_or_default();
    let query = match route {
        "/v1/services/{name}/logs" | "/v1/tasks/{id}/logs" if req.body.is_empty() => format!("logs {name} {{}}"),
        "/v1/services/{name}/logs" | "/v1/tasks/{id}/logs" => {
            format!("logs {name} {}", String::from_utf8_lossy(&req.body))
        }
        // Release 0.1 resolves no host name here, and has no default for the revision.
        "/v1/nodes/{id}/tasks" => route.replace("{id}", &node_ref::find(c, name)?.in_path()),
        "/v1/convergence" => {
            let asked = Query::<ConvergenceQuery>::try_from_uri(request.uri());
            format!("{route}?revision={}", asked.map_or(0, |q| q.revision))
        }
        _ if request.uri().query().is_some_and(|query| !query.is_empty()) => {
            let message = format!("the parameters of {} need netd 0.2 on the managers", req.path);
            return Err(Fail::new(
                Code::Unsupported,
                message,
                "leave them out, or upgrade the managers",
            ));
        }
        _ => route.replace(&format!("{{{key}}}"), name),
    };
    let body = send(c, &query).await?;
    // Release 0.1 answers an unknown task with an empty list.
    if route == "/v1/tasks/{id}" && body == "[]" {
        return Err(crate::tasks::unknown(&name.parse()?));
    }
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

/// Answers another node's query: HTTP status and JSON body.
pub async fn query(router: Router, node: NodeId, query: String) -> (u16, String) {
    let answer = async {
        let request = relay_wire::decode_request(&query).or_else(|| request(&query));
        let mut request = request.ok_or_else(|| not_offered(&query))?;
        let caller = Caller::behind(node, request.headers(), CallerRole::Read);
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

pub(crate) fn request(query: &str) -> Option<Request> {
    let (head, body) = if let Some(logs) = query.strip_prefix("logs ") {
        let (name, body) = logs.split_once(' ')?;
        let name: model::EndpointId = name.parse().ok()?;
        let noun = if name.slot().is_some() { "tasks" } else { "services" };
        (Request::post(format!("/v1/{noun}/{name}/logs")), body)
    } else if let Some(node) = query.strip_prefix("/v1/nodes/").and_then(|p| p.strip_suffix("/tasks")) {
        // In a query `n2` is an id, even if a host has that name.
        let node: NodeId = node.parse().ok()?;
        (Request::get(format!("/v1/nodes/{}/tasks", node.in_path())), "")
    } else {
        let named = [STUCK, TROUBLE].into_iter().find(|(word, _)| *word == query);
        (
            Request::get(
                named
                    .map(|(_, path)| path)
                    .or(query.starts_with('/').then_some(query))?,
            ),
            "",
        )
    };
    head.extension(FromStream).body(Body::from(body.to_owned())).ok()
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
    fn queries_of_every_release_become_marked_requests() {
        for (query, want) in [
            ("stuck", "GET /internal/stuck"),
            ("told", "GET /internal/task-trouble"),
            ("logs web {}", "POST /v1/services/web/logs"),
            ("logs web.2 {\"tail\": 1}", "POST /v1/tasks/web.2/logs"),
            ("/v1/nodes/n2/tasks", "GET /v1/nodes/n+2/tasks"),
            ("/v1/nodes/n+2/tasks", "GET /v1/nodes/n+2/tasks"),
            ("/v1/convergence?revision=7", "GET /v1/convergence?revision=7"),
        ] {
            let request = request(query).unwrap();
            assert_eq!(format!("{} {}", request.method(), request.uri()), want);
            assert!(request.extensions().get::<FromStream>().is_some());
        }
        for query in [
            "",
            "other",
            "logs web",
            "logs web/scale? {}",
            "/v1/nodes/db/tasks",
            "/a b",
        ] {
            assert!(request(query).is_none(), "{query}");
        }
    }
}
