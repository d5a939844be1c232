//! An HTTP response, which a handler has built or dockerd has sent.

use std::io;

use bytes::Bytes;
use futures_util::Stream;
use netd_swarm::{Error, Result};
use serde::Serialize;
use serde_json::{Value, json};

use crate::http::{
    body::Body,
    head::{Headers, MAX_HEADERS, malformed},
};

/// The limit for a response of dockerd that is read into memory.
const MAX_JSON_BYTES: usize = 64 << 20;

/// The result of a handler. An error is sent in dockerd's format, `{"message": ...}`.
pub type Answer = Result<Response>;

pub struct Response {
    pub status: u16,
    pub headers: Headers,
    pub body: Body,
}

impl Response {
    fn new(status: u16, content_type: &str, body: Body) -> Response {
        let mut headers = Headers::default();
        if !content_type.is_empty() {
            headers.set("Content-Type", content_type);
        }
        Response { status, headers, body }
    }

    pub fn empty(status: u16) -> Response {
        Response::new(status, "", Body::default())
    }

    pub fn bytes(status: u16, content_type: &str, bytes: impl Into<Bytes>) -> Response {
        Response::new(status, content_type, Body::Full(bytes.into()))
    }

    pub fn json(status: u16, value: &impl Serialize) -> Response {
        match serde_json::to_string(value) {
            // With a charset in the type, the docker command would print errors as raw JSON.
            Ok(text) => Response::bytes(status, "application/json", text + "\n"),
            Err(e) => Error::new(500, format!("cannot write the answer as JSON: {e}")).into(),
        }
    }

    pub fn ok(value: &impl Serialize) -> Response {
        Response::json(200, value)
    }

    /// Creates a streamed response. The head and each piece are sent without delay. The stream is dropped when
    /// the client hangs up.
    pub fn stream(content_type: &str, pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Response {
        Response::new(200, content_type, Body::stream(None, pieces))
    }

    /// Reads the body as JSON; an empty one is null. A status of 400 or above becomes an error with dockerd's message.
    pub async fn into_json(self) -> Result<Value> {
        let bytes = self.body.collect(MAX_JSON_BYTES).await;
        let bytes = bytes.map_err(|e| Error::new(502, format!("cannot read dockerd's answer: {e}")))?;
        let value = serde_json::from_slice::<Value>(if bytes.is_empty() { b"null" } else { &bytes });
        if self.status < 400 {
            return value.map_err(|e| Error::new(502, format!("dockerd's answer is no JSON: {e}")));
        }

        let value = value.unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        Err(Error::new(
            self.status,
            value["message"].as_str().unwrap_or(text.trim()),
        ))
    }

    pub(crate) fn parse(head: &[u8]) -> io::Result<Response> {
        let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
        let mut parsed = httparse::Response::new(&mut headers);
        match (parsed.parse(head).map_err(malformed)?.is_complete(), parsed.code) {
            (true, Some(status)) => Ok(Response {
                headers: Headers::parsed(parsed.headers),
                ..Response::empty(status)
            }),
            _ => Err(malformed("no status line")),
        }
    }

    pub(crate) fn encode_head(&self) -> Vec<u8> {
        let known = hyper::StatusCode::from_u16(self.status).ok();
        let reason = match self.status {
            // dockerd uses this phrase for a hijacked connection.
            101 if self.headers.has_word("Upgrade", "tcp") => "UPGRADED",
            _ => known.and_then(|status| status.canonical_reason()).unwrap_or_default(),
        };
        self.headers.encode(&format!("HTTP/1.1 {} {reason}", self.status))
    }

    pub(crate) fn has_body(&self, method: &str) -> bool {
        method != "HEAD" && !matches!(self.status, 204 | 304)
    }
}

impl From<Error> for Response {
    fn from(error: Error) -> Response {
        Response::json(error.status, &json!({"message": error.message}))
    }
}
