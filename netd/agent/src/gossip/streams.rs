//! Opens and accepts byte streams between nodes, such as those of a command that runs in a remote task.
//!
//! They share gossip's port, the only TCP port that every node opens. Gossip recognises a stream by its first
//! frame, and passes the connection on.

use std::{io, net::SocketAddr, sync::Arc};

use netd_identity::PeerId;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::{net::TcpStream, sync::mpsc};
use tokio_rustls::{client, server};

use super::Gossip;

const MAX_QUEUED_STREAMS: usize = 64;

// Together, these end an idle connection 30 s after its peer has vanished.
const KEEPALIVE_IDLE_SECS: u32 = 10;
const KEEPALIVE_INTERVAL_SECS: u32 = 5;
const KEEPALIVE_PROBES: u32 = 4;

/// A member's connection whose first frame opens a stream. Nothing has checked its rights yet.
pub struct IncomingStream {
    pub peer: PeerId,
    pub request: Vec<u8>,
    pub connection: server::TlsStream<TcpStream>,
}

impl Gossip {
    /// Receives all streams from now on. Without a receiver, they are closed.
    pub fn incoming_streams(&self) -> mpsc::Receiver<IncomingStream> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_STREAMS);
        self.shared.streams.store(Some(Arc::new(sender)));
        receiver
    }

    /// Opens the connection for a stream. The caller must check that the peer is still a member.
    ///
    /// `mss` limits the segments of both directions, in bytes.
    pub async fn dial_stream(
        &self,
        addr: SocketAddr,
        mss: Option<u32>,
    ) -> io::Result<(client::TlsStream<TcpStream>, PeerId)> {
        let (socket, addr) = self.shared.socket_for(addr)?;
        if let Some(mss) = mss {
            setsockopt(&socket, sockopt::TcpMaxSeg, &mss)?;
        }
        let tcp = socket.connect(addr).await?;
        tcp.set_nodelay(true)?;
        enable_keepalive(&tcp)?;
        self.shared.tls.connect(tcp).await
    }
}

/// Queues an accepted stream for the receiver of [`Gossip::incoming_streams`].
pub(super) async fn hand_over(shared: &super::GossipShared, stream: IncomingStream) -> io::Result<()> {
    enable_keepalive(stream.connection.get_ref().0)?;
    let queue = shared.streams.load_full().ok_or(io::ErrorKind::NotConnected)?;
    queue.send(stream).await.map_err(|_| io::ErrorKind::NotConnected.into())
}

fn enable_keepalive(tcp: &TcpStream) -> io::Result<()> {
    setsockopt(tcp, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_SECS)?;
    setsockopt(tcp, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_SECS)?;
    setsockopt(tcp, sockopt::TcpKeepCount, &KEEPALIVE_PROBES)?;
    Ok(setsockopt(tcp, sockopt::KeepAlive, &true)?)
}
