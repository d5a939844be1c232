//! Commands in tasks: the upgraded connection and its frames.

use std::io;

use http_body_util::{BodyExt, Limited};
use hyper::{Method, StatusCode, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use model::{
    ApiError,
    api::{EXEC_PROTOCOL, Exec, ExecFrame},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::timeout,
};

use crate::{Client, Connection, MAX_ANSWER, encode, refusal};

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
        let what = format!("POST {path}");
        let client = self
            .with_header("connection", "upgrade")
            .with_header("upgrade", protocol);
        let upgrade = async {
            let (response, _connection) = client.send(Method::POST, path, encode(body)?).await?;
            match response.status() {
                StatusCode::SWITCHING_PROTOCOLS => match hyper::upgrade::on(response).await {
                    Ok(stream) => Ok(ExecStream {
                        stream: TokioIo::new(stream),
                        _connection,
                    }),
                    Err(e) => Err(self.unreachable(format!("the answer to {what} was interrupted: {e}"))),
                },
                status => {
                    let body = Limited::new(response.into_body(), MAX_ANSWER).collect().await;
                    Err(refusal(&what, status, &body.unwrap_or_default().to_bytes()))
                }
            }
        };
        timeout(self.timeout, upgrade).await.map_err(|_| self.slow(&what))?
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
