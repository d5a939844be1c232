#![doc = include_str!("../README.md")]
#![warn(missing_docs)]

mod exec;
mod list;
mod ssh;
mod target;
mod watch;

#[cfg(test)]
mod tests;

use std::{io, path::PathBuf, pin::Pin, sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::{
    HeaderMap, Method, Request, Response, StatusCode,
    body::{Bytes, Incoming},
    client::conn::http1::{self, SendRequest},
    header,
};
use hyper_util::rt::TokioIo;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::UnixStream,
    process::Command,
    task::JoinHandle,
    time::timeout,
};

use model::{ApiError, Code, api::STALE_HEADER};

pub use exec::{ExecStream, read_frame, write_frame};
pub use list::List;
pub use model;
pub use target::{Ssh, Target};
pub use watch::{MAX_LINE, Watch, WatchEvent};

/// Where netd listens unless it is configured otherwise.
pub const DEFAULT_SOCKET: &str = "/run/netd/netd.sock";

/// Environment variable that overrides [`DEFAULT_SOCKET`]: a path, or `ssh://[user@]host[:port][/path]`.
pub const SOCKET_ENV: &str = "NETD_SOCKET";

/// Limit for a whole request, unless [`Client::with_timeout`] sets another.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Largest answer, bytes. The status of a cluster with a million backends fits.
pub const MAX_ANSWER: usize = 512 << 20;

/// Names the release of netd whose responses this client can read, which is not the version of this package.
pub const USER_AGENT: &str = "netd-client/0.7.0";

/// The future of a private function that does I/O.
///
/// The body of an `async fn` is compiled again in each package that awaits it, and for each type argument.
/// Behind this box it is compiled once, so the public methods are generic only in their handling of JSON.
type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Client of one netd. Cheap to clone.
///
/// For `ssh://`, a client and its clones share one login, which runs on the runtime of the first request. It ends when
/// the last of them is dropped.
#[derive(Debug, Clone)]
pub struct Client {
    target: Target,
    timeout: Duration,
    notice: Option<fn(&str)>,
    headers: Vec<(String, String)>,
    logins: Arc<ssh::Logins>,
}

impl Client {
    /// Creates a client for the Unix socket at this path. Does not connect yet.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Client::to(Target::Unix(socket.into()))
    }

    /// Creates a client for a local or remote netd. Does not connect yet.
    pub fn to(target: Target) -> Self {
        Client {
            target,
            timeout: DEFAULT_TIMEOUT,
            notice: None,
            headers: Vec::new(),
            logins: Arc::default(),
        }
    }

    /// Sets the limit for a whole request. A watch applies it only until the answer's head has arrived.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Calls `notice` with the reason when an answer may be stale, because netd could not reach the leader.
    pub fn with_notice(mut self, notice: fn(&str)) -> Self {
        self.notice = Some(notice);
        self
    }

    /// A copy that adds this header to its requests, such as `If-Match` or `netd-request`.
    pub fn with_header(&self, name: &str, value: &str) -> Self {
        let mut client = self.clone();
        client.headers.push((name.to_owned(), value.to_owned()));
        client
    }

    /// The netd that this client asks.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Lets a client of the same target in the process of `command` use this client's ssh login, while that lasts.
    ///
    /// Logs in if necessary, and returns whether there is a login to share. sshd limits the sessions of a login, so run
    /// such processes in turn.
    pub async fn share_login(&self, command: &mut Command) -> bool {
        match &self.target {
            Target::Unix(_) => false,
            Target::Ssh(ssh) => timeout(self.timeout, self.logins.share(ssh, command)).await == Ok(true),
        }
    }

    /// `GET path`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.exchange(Method::GET, path, Bytes::new()).await?.decode()
    }

    /// `GET path`, with the `ETag` that a change can send as `If-Match`.
    pub async fn get_tagged<T: DeserializeOwned>(&self, path: &str) -> Result<(T, Option<String>), ApiError> {
        let response = self.exchange(Method::GET, path, Bytes::new()).await?;
        Ok((response.decode()?, response.header("etag")))
    }

    /// `PATCH path` with a JSON merge patch.
    pub async fn patch<T: DeserializeOwned>(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<T, ApiError> {
        self.exchange(Method::PATCH, path, encode(body)?).await?.decode()
    }

    /// `PUT path` with a JSON body. Idempotent.
    pub async fn put<T: DeserializeOwned>(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<T, ApiError> {
        self.exchange(Method::PUT, path, encode(body)?).await?.decode()
    }

    /// `POST path` with a JSON body.
    pub async fn post<T: DeserializeOwned>(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<T, ApiError> {
        self.exchange(Method::POST, path, encode(body)?).await?.decode()
    }

    /// `DELETE path`. For an empty answer, use `()` or [`serde::de::IgnoredAny`] as `T`.
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, ApiError> {
        self.exchange(Method::DELETE, path, Bytes::new()).await?.decode()
    }

    /// Follows the lines of `GET path` without end. When the stream is reopened, the client sends `resume` of the last
    /// line as `resume=`, so that netd can skip known data. `None` requests a new snapshot.
    pub fn watch<T: DeserializeOwned>(&self, path: &str, resume: fn(&T) -> Option<String>) -> Watch<T> {
        Watch::new(self.clone(), path.to_owned(), resume)
    }

    /// Sends a request and reads the whole response, within the timeout. A status other than 2xx is an error.
    fn exchange<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<JsonResponse, ApiError>> {
        Box::pin(async move {
            let request_line = format!("{method} {path}");
            let exchange = async {
                let (response, connection) = self.send(method, path, body, Usage::Exchange).await?;
                self.read_response(&request_line, response, connection).await
            };
            timeout(self.timeout, exchange)
                .await
                .map_err(|_| self.timeout_error(&request_line))?
        })
    }

    async fn read_response(
        &self,
        request_line: &str,
        response: Response<Incoming>,
        connection: Connection,
    ) -> Result<JsonResponse, ApiError> {
        let (head, body) = response.into_parts();
        if let Some(notify) = self.notice
            && let Some(why) = head.headers.get(STALE_HEADER).and_then(|value| value.to_str().ok())
        {
            notify(why);
        }

        let body = match Limited::new(body, MAX_ANSWER).collect().await {
            Ok(body) => body.to_bytes(),
            Err(e) if e.is::<LengthLimitError>() => return Err(too_long_error(request_line)),
            Err(e) => return Err(self.unreachable(format!("the answer to {request_line} was interrupted: {e}"))),
        };
        ssh::keep_idle(connection);
        if !head.status.is_success() {
            return Err(error_from_response(request_line, head.status, &body));
        }

        Ok(JsonResponse {
            request_line: request_line.to_owned(),
            headers: head.headers,
            body,
        })
    }

    /// Sends a request and reads the head of the answer. The connection closes when the guard is dropped.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        usage: Usage,
    ) -> Result<(Response<Incoming>, Connection), ApiError> {
        let request = self
            .headers
            .iter()
            .fold(Request::builder(), |request, (name, value)| request.header(name, value))
            .method(method)
            .uri(path)
            .header(header::HOST, "netd")
            .header(header::USER_AGENT, USER_AGENT)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json")
            .body(Full::new(body))
            .map_err(|e| ApiError::new(Code::Invalid, format!("{path:?} is not a path: {e}"), ""))?;

        loop {
            let mut connection = self.connect(usage).await?;
            let error = match connection.sender.send_request(request.clone()).await {
                Ok(response) => return Ok((response, connection)),
                Err(e) => format!("netd closed the connection: {e}"),
            };
            let Some(session) = &mut connection.session else {
                return Err(self.unreachable(error));
            };

            let failure = session.failure().await;
            // The connection may have been lost while it was idle. Only a read is safe to repeat (RFC 9112, 9.3.1).
            if !(session.is_reused && request.method() == Method::GET) {
                return Err(self.unreachable(if failure.is_empty() { error } else { failure }));
            }
        }
    }

    async fn connect(&self, usage: Usage) -> Result<Connection, ApiError> {
        match &self.target {
            Target::Unix(path) => {
                let connect = async { Connection::open(Box::new(UnixStream::connect(path).await?), None).await };
                connect.await.map_err(|e| self.connect_error(&e))
            }
            Target::Ssh(ssh) => self.logins.connect(ssh, usage).await.map_err(|e| match e {
                ssh::Error::Spawn(e) => self.connect_error(&e),
                ssh::Error::Login(reason) => self.unreachable(reason),
            }),
        }
    }

    /// Explains why the socket could not be opened, or `ssh` not started.
    fn connect_error(&self, e: &io::Error) -> ApiError {
        let socket = match &self.target {
            Target::Unix(path) => path.display(),
            Target::Ssh(_) => {
                return ApiError::new(
                    Code::Unreachable,
                    format!("cannot reach netd: the program ssh cannot be started: {e}"),
                    "apt-get install openssh-client",
                );
            }
        };

        match e.kind() {
            io::ErrorKind::NotFound => ApiError::new(
                Code::Unreachable,
                format!("cannot reach netd: there is no socket {socket}, so it is not running here"),
                "systemctl status netd",
            ),
            io::ErrorKind::ConnectionRefused => ApiError::new(
                Code::Unreachable,
                format!("cannot reach netd: nobody listens on {socket}, so it has stopped"),
                "systemctl status netd",
            ),
            io::ErrorKind::PermissionDenied => ApiError::new(
                Code::Unreachable,
                format!("cannot reach netd: {socket} is not open to this user"),
                "sudo netctl ...",
            ),
            _ => self.unreachable(format!("connect: {e}")),
        }
    }

    fn unreachable(&self, why: String) -> ApiError {
        let hint = match &self.target {
            Target::Unix(_) => "systemctl status netd".to_owned(),
            Target::Ssh(ssh) => format!("ssh {} netctl status", ssh.host),
        };
        ApiError::new(
            Code::Unreachable,
            format!("cannot reach netd on {}: {why}", self.target),
            hint,
        )
    }

    fn timeout_error(&self, request_line: &str) -> ApiError {
        self.unreachable(format!(
            "no answer to {request_line} within {} s",
            self.timeout.as_secs_f32()
        ))
    }
}

/// How long a request occupies its connection.
#[derive(Debug, Clone, Copy)]
enum Usage {
    /// Until its response has arrived.
    Exchange,
    /// Until the caller ends it, as with a watch or an upgrade.
    Stream,
}

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// An HTTP connection to netd. Dropping it ends the task that drives it.
#[derive(Debug)]
struct Connection {
    sender: SendRequest<Full<Bytes>>,
    task: JoinHandle<()>,
    /// `None` on a local socket.
    session: Option<ssh::Session>,
}

impl Connection {
    async fn open(transport: Box<dyn Transport>, session: Option<ssh::Session>) -> io::Result<Connection> {
        let (sender, connection) = http1::handshake(TokioIo::new(transport))
            .await
            .map_err(io::Error::other)?;
        let task = tokio::spawn(async move {
            // The request that uses this connection gets the error, too.
            let _ = connection.with_upgrades().await;
        });
        Ok(Connection { sender, task, session })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// A successful response that has been read completely, but not decoded.
struct JsonResponse {
    /// The request's method and path, for error messages.
    request_line: String,
    headers: HeaderMap,
    body: Bytes,
}

impl JsonResponse {
    fn header(&self, name: &str) -> Option<String> {
        Some(self.headers.get(name)?.to_str().ok()?.to_owned())
    }

    /// Parses the body. An empty one counts as `null`.
    fn decode<T: DeserializeOwned>(&self) -> Result<T, ApiError> {
        let json: &[u8] = if self.body.is_empty() { b"null" } else { &self.body };
        parse(json).map_err(|e| parse_error(&self.request_line, &e))
    }
}

fn encode(body: &impl Serialize) -> Result<Bytes, ApiError> {
    serde_json::to_vec(body)
        .map(Bytes::from)
        .map_err(|e| ApiError::new(Code::Invalid, format!("the request cannot be written as JSON: {e}"), ""))
}

/// Parses JSON strictly, and on failure again with unknown keys allowed.
///
/// Keeping unknown keys costs a copy of each specification, and few responses have any.
fn parse<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    let read = || serde_json::from_slice(json);
    read().or_else(|_| model::keeping_unknown_keys(read))
}

fn too_long_error(request_line: &str) -> ApiError {
    let message = format!("the answer to {request_line} is longer than {} MiB", MAX_ANSWER >> 20);
    ApiError::new(Code::Invalid, message, "ask for one service or node")
}

/// Extracts the error from a failed response. If the body is not an [`ApiError`], as from another program on the
/// socket, derives one from the status.
fn error_from_response(request_line: &str, status: StatusCode, bytes: &[u8]) -> ApiError {
    if let Ok(e) = serde_json::from_slice::<ApiError>(bytes) {
        return e;
    }

    let text: String = String::from_utf8_lossy(bytes).trim().chars().take(200).collect();
    let code = match status.as_u16() {
        400 => Code::Invalid,
        403 => Code::Forbidden,
        404 => Code::NotFound,
        409 => Code::Conflict,
        501 => Code::Unsupported,
        503 => Code::Unavailable,
        _ => Code::Internal,
    };
    ApiError::new(
        code,
        format!("{request_line}: netd answered {status} {text}")
            .trim_end()
            .to_owned(),
        "netd --version; netctl --version",
    )
}

fn parse_error(request_line: &str, e: &serde_json::Error) -> ApiError {
    ApiError::new(
        Code::Internal,
        format!("cannot parse the answer to {request_line} (netd may be a different version): {e}"),
        "netd --version; netctl --version",
    )
}
