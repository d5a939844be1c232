//! Byte streams between nodes share gossip's port, the only TCP port that every node opens.

use std::{io, net::SocketAddr, sync::Arc};

use netd_identity::PeerId;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::{net::TcpStream, sync::mpsc};
use tokio_rustls::{client, server};

use super::Gossip;

/// Streams that wait to be served.
const QUEUE: usize = 64;

/// A member's connection whose first frame opens a stream. Nothing has checked its rights yet.
pub struct IncomingStream {
    pub peer: PeerId,
    pub request: Vec<u8>,
    pub connection: server::TlsStream<TcpStream>,
}

impl Gossip {
    /// Receives all streams from now on. Without a receiver, they are closed.
    pub fn incoming_streams(&self) -> mpsc::Receiver<IncomingStream> {
        let (sender, receiver) = mpsc::channel(QUEUE);
        self.shared.streams.store(Some(Arc::new(sender)));
        receiver
    }

    /// Opens the connection for a stream. The caller checks the peer against the log.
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
        keep_alive(&tcp)?;
        self.shared.tls.connect(tcp).await
    }
}

pub(super) async fn hand_over(shared: &super::GossipShared, stream: IncomingStream) -> io::Result<()> {
    keep_alive(stream.connection.get_ref().0)?;
    let queue = shared.streams.load_full().ok_or(io::ErrorKind::NotConnected)?;
    queue.send(stream).await.map_err(|_| io::ErrorKind::NotConnected.into())
}

/// Ends an idle connection 30 s after its peer has vanished.
fn keep_alive(tcp: &TcpStream) -> io::Result<()> {
    setsockopt(tcp, sockopt::TcpKeepIdle, &10)?;
    setsockopt(tcp, sockopt::TcpKeepInterval, &5)?;
    setsockopt(tcp, sockopt::TcpKeepCount, &4)?;
    Ok(setsockopt(tcp, sockopt::KeepAlive, &true)?)
}
