//! One HTTP/1.1 request a connection, to whichever of a registry's hosts answers first.

use http_body_util::{BodyExt, Full, Limited};
use hyper::{Method, Request, body::Bytes, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use netd_config::registry_url::Url;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;

use super::{DiscoverError, hosts::Hosts};

/// Largest answer, octets.
const MAX_ANSWER: usize = 4 << 20;

/// An answer.
pub(super) struct HttpAnswer {
    pub(super) status: u16,
    pub(super) body: Bytes,
}

impl HttpAnswer {
    /// The body as JSON.
    pub(super) fn json<T: DeserializeOwned>(&self, url: &Url) -> Result<T, DiscoverError> {
        if !(200..300).contains(&self.status) {
            return Err(self.odd(url));
        }
        serde_json::from_slice(&self.body).map_err(|e| DiscoverError::Odd {
            url: url.to_string(),
            why: format!("its JSON does not read: {e}"),
        })
    }

    /// What is wrong with it: status and the beginning of its text.
    pub(super) fn odd(&self, url: &Url) -> DiscoverError {
        let text = String::from_utf8_lossy(&self.body);
        let text: String = text.chars().filter(|c| !c.is_control()).take(200).collect();
        DiscoverError::Odd {
            url: url.to_string(),
            why: format!("HTTP status {}: {text}", self.status),
        }
    }
}

/// Asks the hosts one after the other until one answers. A gateway that does not reach its server (502 to 504) is no
/// answer.
pub(super) async fn ask(hosts: &Hosts, method: Method, path: &str, body: Vec<u8>) -> Result<HttpAnswer, DiscoverError> {
    let body = Bytes::from(body);
    hosts
        .first(|host| {
            let (method, body) = (method.clone(), body.clone());
            async move {
                match one(&host, method, path, body).await {
                    Ok(a) if (502..=504).contains(&a.status) => Err(format!("HTTP status {}", a.status)),
                    Ok(a) => Ok(a),
                    Err(e) => Err(e.to_string()),
                }
            }
        })
        .await
}

type Failed = Box<dyn std::error::Error + Send + Sync>;

async fn one(host: &str, method: Method, path: &str, body: Bytes) -> Result<HttpAnswer, Failed> {
    let stream = TcpStream::connect(host).await?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, host)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONNECTION, "close")
        .body(Full::new(body))?;
    let talk = async {
        let answer = sender.send_request(request).await?;
        let status = answer.status().as_u16();
        let body = Limited::new(answer.into_body(), MAX_ANSWER).collect().await?.to_bytes();
        Ok::<_, Failed>(HttpAnswer { status, body })
    };
    tokio::pin!(talk, connection);
    tokio::select! {
        answer = &mut talk => answer,
        // The connection is driven beside; its end may come before the last of the body was taken.
        _ = &mut connection => talk.await,
    }
}
