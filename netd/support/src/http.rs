//! Sends one HTTP/1.1 request on a connection of its own.
//!
//! The daemon uses this for servers outside the cluster: ACME, discovery registries and external CAs. Each
//! has its own rules of trust and its own time limits, so the caller opens the stream and applies a timeout.

use http_body_util::{BodyExt, Limited};
use hyper::{
    Request,
    body::{Body, Bytes, Incoming},
    client::conn::http1,
    http::response::Parts,
};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    task::JoinSet,
};

/// An error of any type.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Sends `request` on `stream`, and returns once the response's status and headers have arrived.
///
/// The request goes out as it is, so it needs a `Host` header and a URI of only path and query. Dropping the
/// future or the returned body closes the stream.
pub async fn send<S, B>(stream: S, request: Request<B>) -> hyper::Result<(Parts, ResponseBody)>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = sender.send_request(request);
    let mut task = JoinSet::new();
    task.spawn(connection);

    let (head, incoming) = response.await?.into_parts();
    Ok((
        head,
        ResponseBody {
            incoming,
            _connection: task,
        },
    ))
}

/// The unread body of a response.
pub struct ResponseBody {
    incoming: Incoming,
    /// The task that does the I/O. The set aborts it when dropped.
    _connection: JoinSet<hyper::Result<()>>,
}

impl ResponseBody {
    /// Reads the whole body. Fails if it is cut short, or longer than `max_bytes`.
    pub async fn read(self, max_bytes: usize) -> Result<Bytes, BoxError> {
        Ok(Limited::new(self.incoming, max_bytes).collect().await?.to_bytes())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::timeout,
    };

    use super::*;

    #[tokio::test]
    async fn only_a_complete_body_within_the_limit_is_returned() {
        for (rest, expected) in [
            ("content-length: 4\r\n\r\nbody", Some("body")),
            ("\r\nbody", Some("body")),
            ("content-length: 4\r\n\r\nbo", None),
            ("content-length: 5\r\n\r\nlarge", None),
        ] {
            // The small buffer makes the body arrive after the head.
            let (client, mut server) = duplex(1);
            tokio::spawn(async move {
                server.read_exact(&mut [0; "GET / HTTP/1.1\r\n\r\n".len()]).await?;
                server.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await
            });

            let (head, body) = send(client, Request::new(String::new())).await.unwrap();
            assert_eq!(head.status, 200);
            assert_eq!(body.read(4).await.ok(), expected.map(Bytes::from), "{rest:?}");
        }
    }

    #[tokio::test]
    async fn a_timeout_closes_the_stream() {
        let (client, mut server) = duplex(1024);
        let response = send(client, Request::new(String::new()));
        assert!(timeout(Duration::from_millis(10), response).await.is_err());

        let closed = timeout(Duration::from_secs(10), server.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok());
    }
}
