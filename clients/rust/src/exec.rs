//! Runs a command inside a task, like `docker exec`.
//!
//! The request upgrades its HTTP connection. Input and output then travel on it as [`ExecFrame`]s.

use std::io;

use http_body_util::{BodyExt, Limited};
use hyper::{
    Method, Response, StatusCode,
    body::{Bytes, Incoming},
    upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use model::{
    ApiError,
    api::{EXEC_PROTOCOL, Exec, ExecFrame},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use crate::{BoxFuture, Client, Connection, MAX_ANSWER, Usage, encode, error_from_response};

/// The connection to a running command. Dropping it ends the command.
#[derive(Debug)]
pub struct ExecStream {
    stream: TokioIo<Upgraded>,
    _connection: Connection,
}

impl ExecStream {
    /// The halves for [`read_frame`] and [`write_frame`]. Use them concurrently: unread output blocks the command.
    pub fn split(&mut self) -> (impl AsyncRead + Unpin, impl AsyncWrite + Unpin) {
        tokio::io::split(&mut self.stream)
    }
}

impl Client {
    /// Starts a command in a task on any node. The name of a service picks one of its running tasks.
    pub async fn exec(&self, task: &str, exec: &Exec) -> Result<ExecStream, ApiError> {
        self.upgrade(&format!("/v1/tasks/{task}/exec"), EXEC_PROTOCOL, exec)
            .await
    }

    /// `POST path` with a JSON body, after which the connection carries the bytes of `protocol`.
    pub async fn upgrade(
        &self,
        path: &str,
        protocol: &str,
        body: &(impl serde::Serialize + Sync),
    ) -> Result<ExecStream, ApiError> {
        self.request_upgrade(path, protocol, encode(body)?).await
    }

    /// The I/O of [`Client::upgrade`], which does not depend on the type of the body.
    fn request_upgrade<'a>(
        &'a self,
        path: &'a str,
        protocol: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<ExecStream, ApiError>> {
        Box::pin(async move {
            let request_line = format!("POST {path}");
            let client = self
                .with_header("connection", "upgrade")
                .with_header("upgrade", protocol);

            let upgrade = async {
                let (response, _connection) = client.send(Method::POST, path, body, Usage::Stream).await?;
                let stream = TokioIo::new(self.finish_upgrade(&request_line, response).await?);
                Ok(ExecStream { stream, _connection })
            };
            timeout(self.timeout, upgrade)
                .await
                .map_err(|_| self.timeout_error(&request_line))?
        })
    }

    /// Takes over the connection if netd has switched protocols. Otherwise returns the error in the response.
    async fn finish_upgrade(&self, request_line: &str, response: Response<Incoming>) -> Result<Upgraded, ApiError> {
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await;
            return Err(error_from_response(
                request_line,
                status,
                &body.unwrap_or_default().to_bytes(),
            ));
        }

        hyper::upgrade::on(response)
            .await
            .map_err(|e| self.unreachable(format!("the answer to {request_line} was interrupted: {e}")))
    }
}

/// Reads one frame. The end of the stream is an error. Not cancel-safe.
pub async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<ExecFrame> {
    let mut head = [0; 8];
    from.read_exact(&mut head).await?;
    let (kind, length) = ExecFrame::decode_head(head)?;
    let mut payload = vec![0; length];
    from.read_exact(&mut payload).await?;
    ExecFrame::decode(kind, payload)
}

/// Writes one frame with at most [`ExecFrame::MAX_PAYLOAD`] bytes. Not cancel-safe.
pub async fn write_frame(to: &mut (impl AsyncWrite + Unpin), frame: &ExecFrame) -> io::Result<()> {
    to.write_all(&frame.encode()).await?;
    to.flush().await
}
