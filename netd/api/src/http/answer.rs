//! The types that handlers return: [`Answer`] for JSON, [`Lines`] for a stream, and [`Fail`] for an error.
//!
//! Their type parameters also give the OpenAPI document the schema of each response.

use std::marker::PhantomData;

use axum::{
    extract::{Path, Request},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use model::{ApiError, Code};
pub(crate) use netd_peer::MAX_BODY;
use serde::Serialize;

/// The limit for a body that carries another manager's command.
pub(crate) const MAX_COMMAND_BODY: usize = cluster::state::MAX_COMMAND + 64;

/// The limit for a body that carries a backup.
pub(crate) const MAX_RESTORE: usize = 256 << 20;

/// A successful answer as JSON.
pub(crate) struct Answer<T>(pub T);

impl<T: Serialize> IntoResponse for Answer<T> {
    fn into_response(self) -> Response {
        json_response(serde_json::to_vec(&self.0))
    }
}

/// Turns encoded JSON into a response. Not generic, so that it compiles once for all types of [`Answer`].
fn json_response(encoded: serde_json::Result<Vec<u8>>) -> Response {
    match encoded {
        Ok(body) => (StatusCode::OK, [(header::CONTENT_TYPE, "application/json")], body).into_response(),
        Err(e) => Fail::new(Code::Internal, format!("the answer cannot be written as JSON: {e}"), "").into_response(),
    }
}

/// A response that the handler has built. If it is a success, its body is a `T`.
pub(crate) struct Prepared<T>(Response, PhantomData<fn() -> T>);

impl<T> From<Response> for Prepared<T> {
    fn from(response: Response) -> Self {
        Prepared(response, PhantomData)
    }
}

impl<T> IntoResponse for Prepared<T> {
    fn into_response(self) -> Response {
        self.0
    }
}

/// A stream of newline-delimited JSON with one `T` on each line.
pub(crate) struct Lines<T>(pub(crate) Prepared<T>);

impl<T> IntoResponse for Lines<T> {
    fn into_response(self) -> Response {
        let response = self.0.into_response();
        if !response.status().is_success() {
            return response;
        }
        ([(header::CONTENT_TYPE, "application/x-ndjson")], response).into_response()
    }
}

/// An error response. The HTTP status follows from the error's code, and the body is the error as JSON.
#[derive(Debug)]
pub(crate) struct Fail(pub ApiError);

impl Fail {
    pub(crate) fn new(code: Code, message: impl Into<String>, hint: impl Into<String>) -> Fail {
        Fail(ApiError::new(code, message, hint))
    }
}

impl From<ApiError> for Fail {
    fn from(e: ApiError) -> Self {
        Fail(e)
    }
}

impl From<model::BadValue> for Fail {
    fn from(e: model::BadValue) -> Self {
        Fail(e.into())
    }
}

impl IntoResponse for Fail {
    fn into_response(self) -> Response {
        let mut error = self.0;
        if error.request_id.is_empty() {
            error.request_id = format!("{:016x}", rand::random::<u64>());
        }

        // `Unavailable` is no warning: clients retry for as long as an outage lasts, and its cause is logged elsewhere.
        if error.code.http() >= 500 && error.code != Code::Unavailable {
            tracing::warn!(request_id = %error.request_id, code = ?error.code, "request failed: {}", error.message);
        } else {
            tracing::debug!(request_id = %error.request_id, code = ?error.code, "request refused: {}", error.message);
        }

        let status = StatusCode::from_u16(error.code.http()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let body = serde_json::to_vec(&error).unwrap_or_default();
        (
            status,
            axum::Extension(error.code),
            [(header::CONTENT_TYPE, "application/json")],
            body,
        )
            .into_response()
    }
}

/// Parses the parameter in a route's path as `T`.
pub(crate) fn parse_segment<T: std::str::FromStr<Err = model::BadValue>>(Path(text): Path<String>) -> Result<T, Fail> {
    Ok(text.parse::<T>()?)
}

/// Handles a request that matches no route.
pub(crate) async fn unknown_path(req: Request) -> Fail {
    Fail::new(
        Code::NotFound,
        format!("no such path: {}", req.uri().path()),
        "GET /v1/openapi.json lists the paths of this release",
    )
}

/// Handles a known path with an unsupported method. axum adds the header `Allow`.
pub(crate) async fn wrong_method(req: Request) -> (StatusCode, Fail) {
    let message = format!("{} is not offered on {}", req.method(), req.uri().path());
    let hint = "one of the methods in this answer's header Allow";
    (StatusCode::METHOD_NOT_ALLOWED, Fail::new(Code::Invalid, message, hint))
}

/// Gives axum's own refusals, such as of a path that is not UTF-8, the API's form.
pub(crate) async fn text_to_json(response: Response) -> Response {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if response.status() != StatusCode::BAD_REQUEST || content_type.is_some_and(|value| value == "application/json") {
        return response;
    }

    let text = axum::body::to_bytes(response.into_body(), MAX_BODY)
        .await
        .unwrap_or_default();
    Fail::new(Code::Invalid, String::from_utf8_lossy(&text), "").into_response()
}
