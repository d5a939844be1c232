//! The client with which netd-run, netctl and the Docker driver call the Docker engine's API.
//!
//! [`Docker`] makes the calls, and [`Stream`] reads a long response. Each call has its own connection, so dropping a
//! call cancels it.

mod piped_body;
mod stream;

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use http_body_util::{Either, Full};
pub use hyper::Method;
use hyper::{
    Request, Response,
    body::{Bytes, Incoming},
    upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use kernel::socket_activation::SocketActivation;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use piped_body::PipedBody;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
pub use stream::{Stream, read_frame, split_frame};
use tokio::{io::DuplexStream, net::UnixStream, time::timeout};

/// The newest API of engine 20.10.
const BASE_API: &str = "/v1.41";
/// Engine 29 refuses older APIs than this one.
const NEWER_API: &str = "/v1.44";
/// The first API that mounts a folder of a volume.
const SUBPATH_API: &str = "/v1.45";
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
const DEFAULT_MAX_BYTES: usize = 32 << 20;
/// The limit of [`Docker::unversioned`], whose responses may list all tasks of a swarm.
const UNVERSIONED_MAX_BYTES: usize = 512 << 20;
/// The bytes that [`escape`] encodes: all but those of an image reference.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'/')
    .remove(b':')
    .remove(b'@');

/// A connection that carries the input and output of a process.
pub type Hijacked = TokioIo<Upgraded>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DockerError {
    /// No complete, readable answer came. The call may or may not have taken effect.
    Unreachable(Outage),
    /// Docker answered with this HTTP error.
    Refused {
        status: u16,
        message: String,
        /// The body on one line, if it is not Docker's JSON, as from a proxy. `message` then quotes it with the status.
        plain_body: Option<String>,
    },
}

/// Why a call got no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outage {
    pub message: String,
    /// Why the socket took no connection. `None` if the call failed at another step.
    pub connect_error: Option<io::ErrorKind>,
}

impl DockerError {
    /// Creates a [`DockerError::Unreachable`] for any cause but a failure to connect.
    pub fn unreachable(why: impl fmt::Display) -> DockerError {
        DockerError::Unreachable(Outage {
            message: why.to_string(),
            connect_error: None,
        })
    }

    pub fn refused(status: u16, message: String) -> DockerError {
        DockerError::Refused {
            status,
            message,
            plain_body: None,
        }
    }

    fn cannot_connect(socket: &Path, kind: io::ErrorKind) -> DockerError {
        DockerError::Unreachable(Outage {
            message: format!("{}: {kind}", socket.display()),
            connect_error: Some(kind),
        })
    }

    /// Decodes a response with an error status.
    fn from_response(status: u16, body: &[u8]) -> DockerError {
        #[derive(Deserialize)]
        struct ErrorBody {
            message: String,
        }

        if let Ok(refusal) = serde_json::from_slice::<ErrorBody>(body) {
            return DockerError::refused(status, collapse_whitespace(&refusal.message));
        }
        let body = String::from_utf8_lossy(body);
        DockerError::Refused {
            status,
            message: collapse_whitespace(&format!("Docker answers {status} {body}")),
            plain_body: Some(collapse_whitespace(&body)),
        }
    }

    /// Returns the cause, without the words that `Display` puts around it.
    pub fn message(&self) -> &str {
        match self {
            DockerError::Unreachable(outage) => &outage.message,
            DockerError::Refused { message, .. } => message,
        }
    }

    pub fn has_status(&self, code: u16) -> bool {
        matches!(self, DockerError::Refused { status, .. } if *status == code)
    }

    /// Whether the engine no longer serves the requested version of its API. Only the text tells.
    fn is_api_too_old(&self) -> bool {
        matches!(self, DockerError::Refused { message, .. } if message.contains("is too old"))
    }
}

impl fmt::Display for DockerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DockerError::Unreachable(outage) => write!(f, "Docker does not answer ({})", outage.message),
            DockerError::Refused { message, .. } => f.write_str(message),
        }
    }
}

impl std::error::Error for DockerError {}

fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Gives up on `call` after `limit`.
pub async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, DockerError>>,
) -> Result<T, DockerError> {
    let late = |_| DockerError::unreachable(format!("silent for {} s", limit.as_secs()));
    timeout(limit, call).await.map_err(late)?
}

/// A client of one engine. It is cheap to clone, and holds no connection.
#[derive(Debug, Clone)]
pub struct Docker {
    socket: Arc<Path>,
    /// Detects that dockerd was stopped. With `None`, calls connect regardless.
    activation: Option<Arc<SocketActivation>>,
    /// The prefix of each path.
    api: &'static str,
    /// Longest duration of a call that is no stream.
    timeout: Duration,
    /// Most bytes of a response, or of a line of a stream.
    max_bytes: usize,
}

impl Docker {
    /// Creates a client that avoids restarting a dockerd that it has seen running and that was then stopped.
    ///
    /// Requests name the API version of the oldest supported engine, and are repeated with a newer version if the
    /// engine refuses that.
    pub fn new(socket: PathBuf) -> Docker {
        Docker {
            activation: Some(Arc::new(SocketActivation::new(&socket, "dockerd"))),
            socket: socket.into(),
            api: BASE_API,
            timeout: DEFAULT_TIMEOUT,
            max_bytes: DEFAULT_MAX_BYTES,
        }
    }

    /// Creates a client that names no API version, and so gets the engine's newest.
    ///
    /// It always connects, which makes systemd start a stopped dockerd.
    pub fn unversioned(socket: &Path, timeout: Duration) -> Docker {
        Docker {
            socket: socket.into(),
            activation: None,
            api: "",
            timeout,
            max_bytes: UNVERSIONED_MAX_BYTES,
        }
    }

    /// A client for an engine whose release is known. Only the newer API makes the submounts of a read-only bind
    /// read-only too.
    pub fn for_release(&self, major: u32) -> Docker {
        let api = match major {
            ..25 => BASE_API,
            25 => NEWER_API,
            _ => SUBPATH_API,
        };
        Docker { api, ..self.clone() }
    }

    /// A client that names no API, and so gets the engine's newest. Older APIs leave fields out.
    pub fn for_any_release(&self) -> Docker {
        Docker {
            api: "",
            ..self.clone()
        }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Whether this host has an engine, running or not.
    pub fn is_installed(&self) -> bool {
        let path = std::env::var_os("PATH").unwrap_or_default();
        self.socket.exists() || std::env::split_paths(&path).any(|folder| folder.join("dockerd").exists())
    }

    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, DockerError> {
        decode_body(&self.get_bytes(path, &[]).await?)
    }

    /// Gets `path` with additional `headers`, and returns the body undecoded.
    pub async fn get_bytes(&self, path: &str, headers: &[(&str, &str)]) -> Result<Vec<u8>, DockerError> {
        self.call(Method::GET, path, headers, Bytes::new()).await
    }

    /// Posts `body` as JSON and decodes the response. `()` stands for an empty body, in both directions.
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &impl Serialize) -> Result<T, DockerError> {
        decode_body(&self.call(Method::POST, path, &[], encode_body(body)?).await?)
    }

    pub async fn delete(&self, path: &str) -> Result<(), DockerError> {
        let body = self.call(Method::DELETE, path, &[], Bytes::new()).await?;
        decode_body::<serde::de::IgnoredAny>(&body).map(drop)
    }

    /// Posts an archive, and waits for the end of the answer.
    pub async fn upload(&self, path: &str, archive: &'static [u8]) -> Result<(), DockerError> {
        self.call(Method::POST, path, &[], archive.into()).await.map(drop)
    }

    /// Posts all that comes out of a pipe, without a time limit. It names no API version, since the body could not
    /// be sent again with another.
    pub async fn post_pipe(&self, path: &str, pipe: DuplexStream) -> Result<Stream, DockerError> {
        let head = Request::post(path)
            .header("host", "docker")
            .header("content-type", "application/x-tar");
        let request = head.body(Either::Right(PipedBody::new(pipe))).map_err(bad_request)?;
        let response = Box::pin(self.exchange(request)).await?;
        Ok(Stream::new(response, self.max_bytes))
    }

    /// Posts `body`, and takes over the connection.
    pub async fn hijack(&self, path: &str, body: &impl Serialize) -> Result<Hijacked, DockerError> {
        let headers = [("connection", "Upgrade"), ("upgrade", "tcp")];
        let response = with_timeout(
            self.timeout,
            self.send(Method::POST, path, &headers, encode_body(body)?),
        )
        .await?;
        hyper::upgrade::on(response)
            .await
            .map(TokioIo::new)
            .map_err(DockerError::unreachable)
    }

    /// Makes a call without a time limit.
    pub async fn stream(&self, method: Method, path: &str, headers: &[(&str, &str)]) -> Result<Stream, DockerError> {
        let response = self.send(method, path, headers, Bytes::new()).await?;
        Ok(Stream::new(response, self.max_bytes))
    }

    /// Makes a call within the time limit, and returns the body of the response.
    async fn call(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Vec<u8>, DockerError> {
        let call = async {
            let response = self.send(method, path, headers, body).await?;
            Stream::new(response, self.max_bytes).bytes().await
        };
        with_timeout(self.timeout, call).await
    }

    /// Sends a request, and repeats it with [`NEWER_API`] if the engine finds the version too old.
    async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>, DockerError> {
        let request = |api| {
            let mut head = Request::builder()
                .method(&method)
                .uri(format!("{api}{path}"))
                .header("host", "docker")
                .header("content-type", "application/json");
            for (name, value) in headers {
                head = head.header(*name, *value);
            }
            head.body(Either::Left(Full::new(body.clone()))).map_err(bad_request)
        };

        match Box::pin(self.exchange(request(self.api)?)).await {
            // The answer to HEAD has no message.
            Err(e) if e.has_status(400) && (method == Method::HEAD || e.is_api_too_old()) => {
                Box::pin(self.exchange(request(NEWER_API)?)).await
            }
            answer => answer,
        }
    }

    /// Sends `request` on a new connection. An error status becomes [`DockerError::Refused`].
    async fn exchange(
        &self,
        request: Request<Either<Full<Bytes>, PipedBody>>,
    ) -> Result<Response<Incoming>, DockerError> {
        // A connection would start a stopped dockerd again, through systemd's docker.socket.
        if self.activation.as_deref().is_some_and(SocketActivation::was_stopped) {
            return Err(DockerError::unreachable("it was stopped"));
        }
        let socket = UnixStream::connect(&self.socket).await;
        let socket = socket.map_err(|e| DockerError::cannot_connect(&self.socket, e.kind()))?;
        let handshake = hyper::client::conn::http1::handshake(TokioIo::new(socket));
        let (mut sender, connection) = handshake.await.map_err(DockerError::unreachable)?;
        tokio::spawn(connection.with_upgrades());

        let response = sender.send_request(request).await.map_err(DockerError::unreachable)?;
        let status = response.status().as_u16();
        // 304: the container is in the requested state already.
        if status < 300 || status == 304 {
            return Ok(response);
        }

        let body = Stream::new(response, self.max_bytes).bytes().await?;
        Err(DockerError::from_response(status, &body))
    }
}

fn bad_request(why: impl fmt::Display) -> DockerError {
    DockerError::refused(400, format!("cannot form a request to Docker: {why}"))
}

fn encode_body(body: &impl Serialize) -> Result<Bytes, DockerError> {
    let json = serde_json::to_vec(body).map_err(bad_request)?;
    Ok(if json == b"null" { Bytes::new() } else { json.into() })
}

/// Decodes a body as JSON. An empty body counts as `null`.
fn decode_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, DockerError> {
    let json = if body.is_empty() { b"null" } else { body };
    serde_json::from_slice(json).map_err(|e| DockerError::unreachable(format!("unreadable answer: {e}")))
}

/// Percent-encodes a part of a path or a query (RFC 3986 2.1).
pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escape_spares_only_the_characters_of_an_image_reference() {
        let reference = "host-1:5000/a_b/C.d@sha256:0f";
        assert_eq!(escape(reference), reference);
        assert_eq!(
            escape("{\"a\": ~%+&=?\né}"),
            "%7B%22a%22:%20%7E%25%2B%26%3D%3F%0A%C3%A9%7D"
        );
    }
}
