//! Byte streams to a local socket of any node. They carry `exec` sessions, forwarded ports, volumes, images and API calls.
//!
//! A worker accepts streams from managers only. So a stream between workers passes through a manager, which
//! applies the setting `worker-access`. Each hop is a TCP connection of its own, with the kernel's back pressure.
//!
//! `dial` opens a hop to another node. On the last node, the stream ends at a task runner, at another program
//! (`program`), at a task's TCP port (`task_port`), or at netd's own API (`api_call`). `quota` limits the number of streams.

pub(crate) mod api_call;
mod dial;
mod program;
mod quota;
mod task_port;

use std::{io, time::Duration};

use futures_util::FutureExt;
use model::{
    ApiError, Code, Intent, NodeId,
    api::{Done, RunnerRequest},
};
use netd_agent::runner_socket;
use netd_gossip::facts::is_forwarding;
use netd_identity::{PeerId, admit_node};
use netd_images::transfer;
use netd_lifecycle::ClusterMember;
use netd_rpc::node_stream::LocalSocket;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, sink, split},
    task::JoinSet,
};

use crate::caller::Caller;

/// Interval at which an open stream is checked against the log.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
const INITIAL_BUFFER_BYTES: usize = 8 << 10;
const MAX_BUFFER_BYTES: usize = 128 << 10;

/// The opening message of a stream, which names its destination and its caller.
pub type StreamRequest = netd_rpc::node_stream::StreamRequest<Caller>;

/// A connection that can be read and written.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// An open stream to a socket on some node.
pub struct NodeStream {
    pub io: BufReader<Box<dyn Duplex>>,
    /// The node at the other end of the connection; `None` if the socket is on this node.
    next_hop: Option<PeerId>,
    _permit: quota::Permit,
    /// The work that serves the socket on this node, if any. It ends with the stream.
    _background: JoinSet<()>,
}

impl NodeStream {
    /// Connects to the socket if it is on this node, and otherwise to the next node on the way.
    ///
    /// This does not authorise the request. The caller must have checked the role, as [`check_role`] does.
    pub async fn open(member: &ClusterMember, request: &StreamRequest) -> Result<NodeStream, ApiError> {
        let _permit = quota::Permit::take(&request.socket, request.from, member.me)?;
        let mut background = JoinSet::new();
        let (io, next_hop): (Box<dyn Duplex>, _) = if request.to == member.me {
            let socket: Box<dyn Duplex> = match &request.socket {
                LocalSocket::Runner(name) => Box::new(runner_socket::connect(&member.config, name.as_ref()).await?),
                LocalSocket::Program(name) => Box::new(program::connect(member, name, request).await?),
                LocalSocket::Api(role) => Box::new(api_call::connect(member, *role, request)),
                LocalSocket::TaskPort(target) => Box::new(task_port::connect(member, target, &mut background).await?),
            };
            (socket, None)
        } else {
            let (io, peer) = dial::open_next_hop(member, request).await?;
            (io, Some(peer))
        };

        Ok(NodeStream {
            io: BufReader::new(io),
            next_hop,
            _permit,
            _background: background,
        })
    }

    /// Sends `request` to netd-run, the task runner of the node `to`, and waits until it accepts.
    ///
    /// The request appears under `path` in that node's audit log.
    pub async fn to_runner(
        member: &ClusterMember,
        to: NodeId,
        caller: Caller,
        path: &str,
        request: &RunnerRequest,
    ) -> Result<NodeStream, ApiError> {
        let opening = StreamRequest {
            from: member.me,
            to,
            socket: LocalSocket::Runner(None),
            caller,
            method: "POST".to_owned(),
            path: path.to_owned(),
        };
        let mut stream = Box::pin(NodeStream::open(member, &opening)).await?;

        transfer::write_line(&mut stream.io, request)
            .await
            .map_err(transfer::stream_error)?;
        let Done {} = transfer::read_answer(&mut stream.io)
            .await
            .map_err(transfer::stream_error)??;
        Ok(stream)
    }

    /// Copies both ways until both have ended, the next node is removed or dead, or `allowed` turns false.
    pub async fn splice(self, member: &ClusterMember, client: impl Duplex, allowed: impl Fn() -> bool) {
        let revoked = async move {
            while allowed() && self.next_hop.as_ref().is_none_or(|peer| is_live_member(member, peer)) {
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            result = copy_both(client, self.io) => tracing::debug!(?result, "a stream ended"),
            () = revoked => tracing::info!("closed a stream: a node on its way is dead, removed or has lost its rights"),
        }
    }
}

/// Fails unless the request's caller has the role that the socket requires.
pub fn check_role(intent: &Intent, request: &StreamRequest) -> Result<(), ApiError> {
    let required = request.socket.role(intent.nodes.get(&request.to));
    if request.caller.may(required) {
        return Ok(());
    }
    let message = format!("this stream needs the role {}", required.name());
    Err(ApiError::new(Code::Forbidden, message, "the same as root").because("role"))
}

/// Whether `peer` is still a member of the cluster, and its host is alive.
pub fn is_live_member(member: &ClusterMember, peer: &PeerId) -> bool {
    admit_node(&member.intent(), peer).is_ok() && is_forwarding(&member.facts(), peer.node)
}

/// Waits for some bytes, and then fills `buffer` as far as it can without waiting. Returns 0 at the end.
///
/// A plain read would return only one TLS record at a time.
pub async fn read_available(from: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = from.read(buffer).await?;
    // An end of the stream or an error can be ignored here, because the caller's next read meets it again.
    while (1..buffer.len()).contains(&length)
        && let Some(Ok(more @ 1..)) = from.read(&mut buffer[length..]).now_or_never()
    {
        length += more;
    }
    Ok(length)
}

/// Copies until `from` ends. The buffer grows only for a stream that fills it, such as that of a volume.
async fn copy_one_way(from: &mut (impl AsyncRead + Unpin), to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    let mut buffer = vec![0; INITIAL_BUFFER_BYTES];
    while let length @ 1.. = read_available(from, &mut buffer).await? {
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
        if length == buffer.len() {
            buffer.resize(MAX_BUFFER_BYTES.min(length * 2), 0);
        }
    }
    Ok(())
}

/// Copies in both directions until both have ended, and passes on each half-close.
async fn copy_both(client: impl Duplex, server: impl Duplex) -> io::Result<()> {
    let (mut from_client, mut to_client) = split(client);
    let (mut from_server, mut to_server) = split(server);

    let upstream = async {
        // A server may close without reading everything. Its last bytes must still reach the client.
        if copy_one_way(&mut from_client, &mut to_server).await.is_err() {
            copy_one_way(&mut from_client, &mut sink()).await?;
        }
        let _ = to_server.shutdown().await;
        Ok(())
    };
    let downstream = async {
        copy_one_way(&mut from_server, &mut to_client).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(upstream, downstream).map(drop)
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
