//! A minimal HTTP/1.1 client for registries: one request per connection, with failover between hosts.

use http_body_util::Full;
use hyper::{Method, Request, body::Bytes, header};
use netd_config::registry_url::Url;
use netd_support::http::BoxError;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;

use super::{DiscoverError, hosts::Hosts};

/// The most characters of a body that an error quotes.
const MAX_QUOTED_CHARS: usize = 200;
const MAX_BODY_BYTES: usize = 4 << 20;

pub(super) struct HttpAnswer {
    pub(super) status: u16,
    pub(super) body: Bytes,
}

impl HttpAnswer {
    /// Decodes the body of a successful response. `url` names the registry in errors.
    pub(super) fn json<T: DeserializeOwned>(&self, url: &Url) -> Result<T, DiscoverError> {
        if !(200..300).contains(&self.status) {
            return Err(self.unexpected_answer(url));
        }
        serde_json::from_slice(&self.body).map_err(|e| DiscoverError::UnexpectedAnswer {
            url: url.to_string(),
            why: format!("cannot parse its JSON: {e}"),
        })
    }

    /// An error with the status and the start of the body.
    pub(super) fn unexpected_answer(&self, url: &Url) -> DiscoverError {
        let text = String::from_utf8_lossy(&self.body);
        let text: String = text
            .chars()
            .filter(|c| !c.is_control())
            .take(MAX_QUOTED_CHARS)
            .collect();
        DiscoverError::UnexpectedAnswer {
            url: url.to_string(),
            why: format!("HTTP status {}: {text}", self.status),
        }
    }
}

/// Tries the hosts in turn until one answers. Gateway errors (502 to 504) count as no answer.
pub(super) async fn request(
    hosts: &Hosts,
    method: Method,
    path: &str,
    body: Vec<u8>,
) -> Result<HttpAnswer, DiscoverError> {
    let body = Bytes::from(body);
    hosts
        .try_each(|host| {
            let method = method.clone();
            let body = body.clone();
            async move {
                let answer = request_host(&host, method, path, body).await?;
                if (502..=504).contains(&answer.status) {
                    return Err(BoxError::from(format!("HTTP status {}", answer.status)));
                }
                Ok(answer)
            }
        })
        .await
}

async fn request_host(host: &str, method: Method, path: &str, body: Bytes) -> Result<HttpAnswer, BoxError> {
    let stream = TcpStream::connect(host).await?;
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, host)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "close")
        .body(Full::new(body))?;

    let (head, body) = netd_support::http::send(stream, request).await?;
    Ok(HttpAnswer {
        status: head.status.as_u16(),
        body: body.read(MAX_BODY_BYTES).await?,
    })
}
