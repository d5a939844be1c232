//! The response by which a node declines a request that needs the leader.
//!
//! The forwarding node recognises the header [`NOT_LEADER`] and tries again, so no client sees this response.

use axum::{
    http::{HeaderValue, StatusCode},
    response::{IntoResponse, Response},
};
use netd_manager::leader_client::NOT_LEADER;

/// Returns an empty 503 that asks the sender to retry at another manager.
pub(crate) fn not_leader() -> Response {
    mark_for_retry((StatusCode::SERVICE_UNAVAILABLE, "").into_response())
}

/// Marks a response as "retry at another manager", not meant for the client.
pub(crate) fn mark_for_retry(mut response: Response) -> Response {
    response.headers_mut().insert(NOT_LEADER, HeaderValue::from_static("1"));
    response
}
