//! The answer that sends a request on to another manager. No client sees it.

use axum::{
    http::{HeaderValue, StatusCode},
    response::{IntoResponse, Response},
};
use netd_manager::leader_client::NOT_LEADER;

pub(crate) fn not_leader() -> Response {
    elsewhere((StatusCode::SERVICE_UNAVAILABLE, "").into_response())
}

/// Marks a response as "retry at another manager", not meant for the client.
pub(crate) fn elsewhere(mut answer: Response) -> Response {
    answer.headers_mut().insert(NOT_LEADER, HeaderValue::from_static("1"));
    answer
}
