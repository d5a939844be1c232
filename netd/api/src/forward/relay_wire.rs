//! The encoding of requests that a worker relays to the leader, and of their responses.
//!
//! A worker's stream carries queries and replies as text. So each HTTP message travels as JSON, with its body
//! in base64.

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use model::{ApiError, Code};
use serde::{Deserialize, Serialize};

use super::passed_headers;
use crate::http::repeatable::Repeatable;

/// Tells a relayed request from the other queries, which are bare paths.
const PREFIX: &str = "request ";

/// The largest body of a response. As base64, it stays below the stream's limit for a message.
const MAX_ANSWER_BYTES: usize = 47 << 20;

/// Marks a request that a worker has relayed.
#[derive(Clone, Copy)]
pub(crate) struct Relayed;

/// An extension of the answer: the revision of the leader's intent when it answered.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct AnsweredAt(pub(crate) u64);

#[derive(Serialize, Deserialize)]
struct RelayedRequest {
    method: String,
    path: String,
    content: Content,
}

#[derive(Serialize, Deserialize)]
struct RelayedAnswer {
    status: u16,
    revision: AnsweredAt,
    content: Content,
}

#[derive(Serialize, Deserialize)]
struct Content {
    headers: Vec<(String, String)>,
    /// In base64: JSON's escapes could make a body seven times as long, which would end the stream.
    body: String,
}

impl Content {
    fn new(headers: &HeaderMap, body: &[u8]) -> Content {
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        Content {
            headers: headers
                .iter()
                .map(|(name, value)| (name.to_string(), text(value)))
                .collect(),
            body: BASE64_STANDARD.encode(body),
        }
    }

    fn decode(self) -> Option<(HeaderMap, Body)> {
        let mut headers = HeaderMap::new();
        for (name, value) in self.headers {
            let name: axum::http::HeaderName = name.parse().ok()?;
            headers
                .try_append(name, HeaderValue::from_bytes(value.as_bytes()).ok()?)
                .ok()?;
        }
        Some((headers, BASE64_STANDARD.decode(self.body).ok()?.into()))
    }
}

pub(crate) fn encode_request(req: &Repeatable) -> String {
    let request = RelayedRequest {
        method: req.method.to_string(),
        path: req.path.clone(),
        content: Content::new(&passed_headers::of_request(req), &req.body),
    };
    format!("{PREFIX}{}", serde_json::to_string(&request).unwrap_or_default())
}

/// Decodes a query into a request that is marked [`Relayed`]. Returns `None` for any other or malformed query.
pub(crate) fn decode_request(query: &str) -> Option<Request> {
    let relayed: RelayedRequest = serde_json::from_str(query.strip_prefix(PREFIX)?).ok()?;
    let (headers, body) = relayed.content.decode()?;

    let head = Request::builder().method(relayed.method.as_str()).uri(relayed.path);
    let mut request = head.extension(Relayed).body(body).ok()?;
    *request.headers_mut() = headers;
    Some(request)
}

/// Buffers and encodes the leader's response. Fails if its body is too large.
pub(crate) async fn encode_answer(response: Response) -> Result<String, ApiError> {
    let (head, body) = response.into_parts();
    let body = axum::body::to_bytes(body, MAX_ANSWER_BYTES).await.map_err(|_| {
        ApiError::new(
            Code::NotManager,
            format!("the answer exceeds the {MAX_ANSWER_BYTES} bytes that a worker can pass on"),
            "the same command on a manager",
        )
    })?;

    let response = RelayedAnswer {
        status: head.status.as_u16(),
        revision: head.extensions.get().copied().unwrap_or_default(),
        content: Content::new(&passed_headers::select(&head.headers), &body),
    };
    serde_json::to_string(&response).map_err(|e| ApiError::internal("the answer", e))
}

/// Decodes the leader's response. Returns `None` if it is malformed.
pub(crate) fn decode_answer(text: &str) -> Option<(Response, AnsweredAt)> {
    let relayed: RelayedAnswer = serde_json::from_str(text).ok()?;
    let (headers, body) = relayed.content.decode()?;

    let mut response = Response::new(body);
    *response.status_mut() = StatusCode::from_u16(relayed.status).ok()?;
    *response.headers_mut() = headers;
    Some((response, relayed.revision))
}
