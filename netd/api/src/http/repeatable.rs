//! A request held in memory, so that it can be repeated after a change of leader.

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, Method},
};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use model::{Code, api::REQUEST_HEADER};
use netd_manager::RequestId;

use super::answer::{Fail, MAX_BODY, MAX_COMMAND_BODY};

/// The limit for all headers together. With the body, they must fit into one frame of a worker's stream.
const MAX_HEADER_BYTES: usize = 64 << 10;

/// A buffered request, which can be forwarded or handled any number of times.
pub(crate) struct Repeatable {
    pub(crate) method: Method,
    /// The path, including the query string.
    pub(crate) path: String,
    pub(crate) headers: HeaderMap,
    pub(crate) extensions: axum::http::Extensions,
    pub(crate) body: Bytes,
    /// The same for every try, so that the log applies the change once.
    pub(crate) id: u128,
}

impl Repeatable {
    /// Buffers a request, and gives it a random id unless the client has chosen one.
    pub(crate) async fn read(req: Request) -> Result<Repeatable, Fail> {
        let (head, body) = req.into_parts();
        let body = Limited::new(body, MAX_BODY + MAX_COMMAND_BODY)
            .collect()
            .await
            .map_err(|e| {
                Fail::new(
                    Code::Invalid,
                    format!("the body cannot be read: {e}"),
                    format!("at most {MAX_BODY} bytes of JSON"),
                )
            })?;

        let header_bytes: usize = head
            .headers
            .iter()
            .map(|(name, value)| name.as_str().len() + value.len())
            .sum();
        if header_bytes > MAX_HEADER_BYTES {
            return Err(Fail::new(
                Code::Invalid,
                format!("the headers have {header_bytes} bytes"),
                format!("at most {MAX_HEADER_BYTES}"),
            ));
        }

        let id = match head.headers.get(REQUEST_HEADER) {
            Some(header) => parse_request_id(header)?,
            None => u128::from_le_bytes(netd_identity::random().map_err(|e| Fail(e.into()))?),
        };
        Ok(Repeatable {
            path: head
                .uri
                .path_and_query()
                .map_or_else(|| "/".to_owned(), |path| path.to_string()),
            method: head.method,
            headers: head.headers,
            extensions: head.extensions,
            body: body.to_bytes(),
            id,
        })
    }

    /// Makes a fresh copy of the request for one attempt.
    pub(crate) fn rebuild(&self) -> Request {
        let mut req = Request::new(Body::from(self.body.clone()));
        *req.method_mut() = self.method.clone();
        // The path came from a request line, so it parses.
        *req.uri_mut() = self.path.parse().unwrap_or_default();
        *req.headers_mut() = self.headers.clone();
        *req.extensions_mut() = self.extensions.clone();
        req
    }
}

fn parse_request_id(header: &HeaderValue) -> Result<u128, Fail> {
    header.to_str().ok().and_then(RequestId::parse).ok_or_else(|| {
        let message = format!(
            "{REQUEST_HEADER} must have 1 to {} visible ASCII characters",
            RequestId::MAX_TEXT
        );
        Fail::new(Code::Invalid, message, "send a UUID")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn headers_that_no_frame_holds_are_refused() {
        for (bytes, taken) in [(1000, true), (MAX_HEADER_BYTES, false)] {
            let req = Request::get("/v1/tasks").header("netd-x", "\"".repeat(bytes));
            assert_eq!(Repeatable::read(req.body(Body::empty()).unwrap()).await.is_ok(), taken);
        }
    }
}
