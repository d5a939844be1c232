//! Byte streams from a client to a local socket of any node.
//!
//! A worker accepts streams from managers only. So a worker's stream passes through a manager, which applies
//! `worker-access`. Each hop is a TCP connection of its own, with the kernel's back pressure.

pub(crate) mod api_call;
mod dial;
mod program;
mod quota;

use std::{io, time::Duration};

use cluster::view::forwards;
use futures_util::FutureExt;
use model::{
    ApiError, Code, Intent, NodeId,
    api::{Done, RunnerRequest},
};
use netd_agent::runner_socket;
use netd_identity::{PeerId, admit_node};
use netd_images::transfer;
use netd_lifecycle::ClusterMember;
use netd_rpc::node_stream::LocalSocket;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, sink, split};

use crate::caller::Caller;

/// Interval at which an open stream is checked against the log.
const RECHECK: Duration = Duration::from_millis(500);
/// The first and the largest size of a stream's buffer, in bytes.
const BUFFER: (usize, usize) = (8 << 10, 128 << 10);

pub type StreamRequest = netd_rpc::node_stream::StreamRequest<Caller>;

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An open stream towards the socket.
pub struct NodeStream {
    pub io: BufReader<Box<dyn Duplex>>,
    /// `None` if the socket is on this node.
    next_hop: Option<PeerId>,
    _permit: quota::Permit,
}

impl NodeStream {
    /// The caller must have checked the role.
    pub async fn open(c: &ClusterMember, request: &StreamRequest) -> Result<NodeStream, ApiError> {
        let _permit = quota::Permit::take(request.from, c.me)?;
        let (io, next_hop): (Box<dyn Duplex>, _) = if request.to == c.me {
            let socket: Box<dyn Duplex> = match &request.socket {
                LocalSocket::Runner(name) => Box::new(runner_socket::connect(&c.config, name.as_ref()).await?),
                LocalSocket::Program(name) => Box::new(program::connect(c, name, request).await?),
                LocalSocket::Api(role) => Box::new(api_call::connect(c, *role, request)),
            };
            (socket, None)
        } else {
            let (io, peer) = dial::dial(c, request).await?;
            (io, Some(peer))
        };
        Ok(NodeStream {
            io: BufReader::new(io),
            next_hop,
            _permit,
        })
    }

    /// Sends a request to a node's netd-run, and waits for its first answer. `path` stands for it in the audit log.
    pub async fn to_runner(
        c: &ClusterMember,
        to: NodeId,
        caller: Caller,
        path: &str,
        request: &RunnerRequest,
    ) -> Result<NodeStream, ApiError> {
        let opening = StreamRequest {
            from: c.me,
            to,
            socket: LocalSocket::Runner(None),
            caller,
            method: "POST".to_owned(),
            path: path.to_owned(),
        };
        let mut stream = Box::pin(NodeStream::open(c, &opening)).await?;
        transfer::write_line(&mut stream.io, request)
            .await
            .map_err(transfer::broken)?;
        let Done {} = transfer::read_answer(&mut stream.io)
            .await
            .map_err(transfer::broken)??;
        Ok(stream)
    }

    /// Copies both ways until both have ended, the next node is removed or dead, or `allowed` turns false.
    pub async fn splice(self, c: &ClusterMember, client: impl Duplex, allowed: impl Fn() -> bool) {
        let revoked = async move {
            while allowed() && self.next_hop.as_ref().is_none_or(|peer| is_live_member(c, peer)) {
                tokio::time::sleep(RECHECK).await;
            }
        };
        tokio::select! {
            result = copy_both(client, self.io) => tracing::debug!(?result, "a stream ended"),
            () = revoked => tracing::info!("closed a stream: a node on its way is dead, removed or has lost its rights"),
        }
    }
}

pub fn check_role(intent: &Intent, request: &StreamRequest) -> Result<(), ApiError> {
    let needs = request.socket.role(intent.nodes.get(&request.to));
    if request.caller.may(needs) {
        return Ok(());
    }
    let message = format!("this stream needs the role {}", needs.name());
    Err(ApiError::new(Code::Forbidden, message, "the same as root").because("role"))
}

pub fn is_live_member(c: &ClusterMember, peer: &PeerId) -> bool {
    admit_node(&c.intent(), peer).is_ok() && forwards(&c.facts(), peer.node)
}

/// Waits for some bytes, and adds those that are there already. TLS gives one record at a time.
pub async fn read_available(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = from.read(buffer).await?;
    // The next read finds an end or a failure again.
    while (1..buffer.len()).contains(&length)
        && let Some(Ok(more @ 1..)) = from.read(&mut buffer[length..]).now_or_never()
    {
        length += more;
    }
    Ok(length)
}

/// The buffer grows only for a stream that fills it, such as that of a volume.
async fn copy(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER.0];
    while let length @ 1.. = read_available(from, &mut buffer).await? {
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
        if length == buffer.len() {
            buffer.resize(BUFFER.1.min(length * 2), 0);
        }
    }
    Ok(())
}

/// Passes on each half-close.
async fn copy_both(client: impl Duplex, server: impl Duplex) -> io::Result<()> {
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (split(client), split(server));
    let up = async {
        // A server may close without reading everything. Its last bytes must still reach the client.
        if copy(&mut from_client, &mut to_server).await.is_err() {
            copy(&mut from_client, &mut sink()).await?;
        }
        let _ = to_server.shutdown().await;
        Ok(())
    };
    let down = async {
        copy(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(up, down).map(drop)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, duplex};

    use super::*;

    #[tokio::test]
    async fn an_answer_follows_the_clients_half_close() {
        let ((mut client, near), (far, mut server)) = (duplex(64), duplex(64));
        let copied = tokio::spawn(copy_both(near, far));
        let mut text = String::new();
        client.write_all(b"question ").await.unwrap();
        client.shutdown().await.unwrap();
        server.read_to_string(&mut text).await.unwrap();
        server.write_all(b"answer").await.unwrap();
        drop(server);
        client.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "question answer");
        copied.await.unwrap().unwrap();
    }
}
