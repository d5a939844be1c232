//! Gossip's TCP side: mutual TLS between any two nodes.
//!
//! A connection carries one ping or health probe, a byte stream, or a series of [`Comparison`]s. In a comparison,
//! two nodes exchange the members and *rows* (gossiped records) that the other one lacks.
//!
//! At each message, the peer is checked against the *intent*, the cluster state that the managers replicate. So
//! a removed node is cut off at once.

use std::{
    io::{Error, ErrorKind, Result},
    net::SocketAddr,
    pin::pin,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use model::{Intent, ids::NodeId};
use netd_gossip::{
    membership::{PingLimits, PingOutcome},
    node::{Comparison, GossipEvent, TcpMessage},
};
use netd_identity::{IdentityError, PeerId, Tls, admit_node};
use netd_rpc::{frame, node_stream};
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    task::JoinSet,
    time::{sleep, timeout},
};
use tokio_rustls::client::TlsStream;

use super::{
    Connections, GossipShared,
    conn_pool::{Conn, PoolContext},
    probes::ProbeMessage,
    streams::{self, IncomingStream},
};
use crate::long_work;

/// A batch of rows above this size, in bytes, is long work: verifying its signatures takes about 10 ms.
const LARGE_BATCH: usize = 16 << 10;
/// The longest message, in bytes. It fits the members of a large cluster, or a full batch of rows or pages.
const MAX_MESSAGE: usize = 4 << 20;
/// Maximum concurrent inbound connections.
const MAX_CONNECTIONS: usize = 256;
/// Maximum idle inbound connections. The rest stay free for pings, because a rejected ping makes this daemon look dead.
const MAX_IDLE: usize = 64;
/// Timeout for each step of a conversation.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// Idle timeout of an inbound connection; longer than the dialling side's.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Pause after a failed accept, e.g. for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

fn decode(bytes: &[u8]) -> Result<TcpMessage> {
    postcard::from_bytes(bytes).map_err(|e| Error::new(ErrorKind::InvalidData, e))
}

async fn read(from: &mut (impl AsyncRead + Unpin)) -> Result<TcpMessage> {
    decode(&timeout(STEP_TIMEOUT, frame::read_bytes(from, MAX_MESSAGE)).await??)
}

async fn write(to: &mut (impl AsyncWrite + Unpin), message: &TcpMessage) -> Result<()> {
    let bytes = postcard::to_allocvec(message).map_err(Error::other)?;
    let frame = frame::encode_bytes(&bytes)?;
    timeout(STEP_TIMEOUT, async {
        to.write_all(&frame).await?;
        to.flush().await
    })
    .await?
}

fn unexpected_message() -> Error {
    Error::new(ErrorKind::InvalidData, "the peer sent an unexpected gossip message")
}

/// Checks that the peer's certificate belongs to a current member.
fn admit(shared: &GossipShared, peer: &PeerId) -> Result<()> {
    let intent = shared.intent.borrow().clone();
    admit_node(&intent, peer).map_err(Error::other)
}

/// A conversation that checks the peer's membership at each message.
struct Conversation<'a, S> {
    shared: &'a GossipShared,
    peer: &'a PeerId,
    stream: &'a mut S,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Conversation<'_, S> {
    async fn receive(&mut self) -> Result<TcpMessage> {
        let message = read(self.stream).await?;
        admit(self.shared, self.peer)?;
        Ok(message)
    }

    async fn send(&mut self, message: &TcpMessage) -> Result<()> {
        admit(self.shared, self.peer)?;
        write(self.stream, message).await
    }

    /// Passes a message to the core and returns its reply.
    fn step(&self, state: &mut Comparison, message: TcpMessage) -> Result<Option<TcpMessage>> {
        let changes_state = matches!(
            message,
            TcpMessage::Answer { members: Some(_), .. } | TcpMessage::Differ { .. } | TcpMessage::Rows { .. }
        );
        let mut core = self.shared.lock();
        let step = core.compare(self.shared.now(), state, self.peer.node, message);
        let (reply, actions) = step.map_err(|e| Error::new(ErrorKind::InvalidData, e))?;
        self.shared.perform_locked(&core, actions);
        drop(core);

        if changes_state {
            self.shared.wake.notify_one();
        }
        Ok(reply)
    }

    /// Runs either side of a comparison to its end, from the first `message` that this side received.
    async fn finish(&mut self, mut state: Comparison, mut message: TcpMessage) -> Result<()> {
        loop {
            let is_long = matches!(&message, TcpMessage::Rows { rows, .. } if rows.len() > LARGE_BATCH);
            self.shared.long_steps.fetch_add(is_long.into(), Ordering::Relaxed);
            let reply = long_work::run(is_long, || self.step(&mut state, message));
            self.shared.long_steps.fetch_sub(is_long.into(), Ordering::Relaxed);

            if let Some(reply) = reply? {
                self.send(&reply).await?;
            }
            if state == Comparison::Finished {
                return Ok(());
            }
            message = self.receive().await?;
        }
    }
}

/// Accepts connections until aborted, which closes them all.
pub(super) async fn serve(shared: &Arc<GossipShared>, tcp: &TcpListener) {
    let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let idle_permits = Arc::new(Semaphore::new(MAX_IDLE));
    let mut connections = JoinSet::new();
    loop {
        let Ok(permit) = permits.clone().acquire_owned().await else {
            return;
        };
        let (stream, from) = match tcp.accept().await {
            Ok(accepted) => accepted,
            Err(e) => {
                tracing::warn!(error = %e, "gossip: a connection was not accepted");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        while connections.try_join_next().is_some() {}
        let shared = shared.clone();
        let idle_permits = idle_permits.clone();
        connections.spawn(netd_support::sync::boxed(async move {
            let _permit = permit;
            if let Err(e) = serve_connection(&shared, stream, &idle_permits).await {
                tracing::debug!(%from, error = %e, "gossip: a connection ended");
            }
        }));
    }
}

/// Waits for the next frame on an inbound connection. Fails as soon as the peer is no longer a member.
///
/// Returns `Ok(None)` if the connection should be closed: after `limit`, or when this node's certificate changes.
async fn next_frame(
    shared: &GossipShared,
    stream: &mut (impl AsyncRead + Unpin),
    peer: &PeerId,
    intent: &mut watch::Receiver<Arc<Intent>>,
    cert_replaced: &mut watch::Receiver<u64>,
    limit: Duration,
) -> Result<Option<Vec<u8>>> {
    let mut read = pin!(frame::read_bytes(stream, MAX_MESSAGE));
    let mut deadline = pin!(sleep(limit));
    loop {
        tokio::select! {
            bytes = &mut read => return bytes.map(Some),
            changed = intent.changed() => {
                changed.map_err(Error::other)?;
                intent.mark_unchanged();
                admit(shared, peer)?;
            }
            // Trust may have changed. The peer reconnects and is checked again.
            _ = cert_replaced.changed() => return Ok(None),
            () = &mut deadline => return Ok(None),
        }
    }
}

async fn serve_connection(shared: &GossipShared, tcp: TcpStream, idle_permits: &Arc<Semaphore>) -> Result<()> {
    tcp.set_nodelay(true)?;
    let count_refusal = |e: Error| {
        shared.handle(GossipEvent::ConnectionRefused);
        e
    };

    // Subscribe now, to notice a certificate change during the handshake.
    let mut cert_replaced = shared.tls.watch_replacements();
    let mut intent = shared.intent.clone();
    let acceptor = shared.tls.acceptor();
    let mut stream = timeout(STEP_TIMEOUT, acceptor.accept(tcp))
        .await?
        .map_err(count_refusal)?;
    let peer = PeerId::of(stream.get_ref().1).map_err(Error::other)?;
    admit(shared, &peer).map_err(count_refusal)?;

    let mut idle_permit: Option<OwnedSemaphorePermit> = None;
    loop {
        let is_idle = idle_permit.is_some();
        let limit = if is_idle { IDLE_TIMEOUT } else { STEP_TIMEOUT };
        let bytes = match next_frame(shared, &mut stream, &peer, &mut intent, &mut cert_replaced, limit).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return stream.shutdown().await,
            // The peer closed its idle connection.
            Err(e) if is_idle && e.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            Err(e) => return Err(e),
        };
        admit(shared, &peer)?;

        if node_stream::is_request(&bytes) {
            let stream = IncomingStream {
                peer,
                request: bytes,
                connection: stream,
            };
            return streams::hand_over(shared, stream).await;
        }

        match decode(&bytes)? {
            TcpMessage::Ping => {
                write(&mut stream, &TcpMessage::Pong).await?;
                return stream.shutdown().await;
            }
            TcpMessage::Probe(bytes) => {
                let Some(ProbeMessage::Probe(probe)) = ProbeMessage::decode(&bytes) else {
                    return Err(unexpected_message());
                };
                let reply = shared.answer_probe(probe).ok_or_else(unexpected_message)?;
                write(&mut stream, &TcpMessage::Probe(reply.encode())).await?;
                return stream.shutdown().await;
            }
            offer @ TcpMessage::Offer { .. } => {
                let mut conversation = Conversation {
                    shared,
                    peer: &peer,
                    stream: &mut stream,
                };
                conversation.finish(Comparison::AwaitOffer, offer).await?;
            }
            _ => return Err(unexpected_message()),
        }

        // Keep the connection for the next comparison, if there is room.
        if idle_permit.is_none() {
            match idle_permits.clone().try_acquire_owned() {
                Ok(permit) => idle_permit = Some(permit),
                Err(_) => return stream.shutdown().await,
            }
        }
    }
}

/// Compares members and rows with a peer. `node` is the expected identity, if known.
pub(super) async fn sync(shared: &GossipShared, addr: SocketAddr, node: Option<NodeId>) -> Result<()> {
    let result = compare(shared, addr, node).await;
    if let Err(e) = &result {
        shared.tls.record_error(e);
    }
    shared.handle(GossipEvent::Compared { ok: result.is_ok() });
    result
}

async fn compare(shared: &GossipShared, addr: SocketAddr, node: Option<NodeId>) -> Result<()> {
    let pooled = node.and_then(|node| shared.with_pool(|pool, context| pool.take(context, node, addr)));
    if let Some(conn) = pooled {
        match compare_on(shared, conn).await {
            // Do not retry after a timeout.
            Err(e) if e.kind() != ErrorKind::TimedOut => {
                tracing::trace!(%addr, error = %e, "a pooled connection failed; reconnecting");
            }
            result => return result,
        }
    }
    compare_on(shared, dial(shared, addr, node).await?).await
}

/// Runs one comparison, and returns the connection to the pool if it succeeds.
async fn compare_on(shared: &GossipShared, mut conn: Conn<TlsStream<TcpStream>>) -> Result<()> {
    let mut conversation = Conversation {
        shared,
        peer: &conn.peer,
        stream: &mut conn.stream,
    };
    let (state, offer) = shared.lock().offer();
    conversation.send(&offer).await?;
    let answer = conversation.receive().await?;
    conversation.finish(state, answer).await?;
    shared.with_pool(|pool, context| pool.put(context, conn));
    Ok(())
}

async fn dial(shared: &GossipShared, addr: SocketAddr, node: Option<NodeId>) -> Result<Conn<TlsStream<TcpStream>>> {
    let cert_generation = *shared.tls.watch_replacements().borrow();
    let connect = async {
        let tcp = shared.connect(addr).await?;
        tcp.set_nodelay(true)?;
        shared.tls.connect(tcp).await
    };
    let (stream, peer) = timeout(STEP_TIMEOUT, connect).await??;
    if let Some(want) = node.filter(|expected| *expected != peer.node) {
        let got = peer.node;
        return Err(Error::other(IdentityError::Other { want, got }));
    }

    shared.handle(GossipEvent::Connected { addr, node: peer.node });
    Ok(Conn {
        stream,
        peer,
        addr,
        opened_at: shared.now(),
        cert_generation,
    })
}

impl GossipShared {
    async fn connect(&self, addr: SocketAddr) -> Result<TcpStream> {
        let (socket, addr) = self.socket_for(addr)?;
        socket.connect(addr).await
    }

    /// Runs `f` on the pool, with the current validation context.
    pub(super) fn with_pool<T>(&self, f: impl FnOnce(&mut Connections, PoolContext<'_>) -> T) -> T {
        let intent = self.intent.borrow().clone();
        let context = PoolContext {
            time: self.now(),
            intent: &intent,
            cert_generation: *self.tls.watch_replacements().borrow(),
        };
        // A panic under the lock would leave the map consistent.
        netd_support::sync::without_reentry("gossip's connections", || {
            f(&mut self.pool.lock().ignore_poison(), context)
        })
    }
}

/// Asks a node directly whether it lives.
pub(super) async fn ping(shared: &GossipShared, addr: SocketAddr, node: NodeId, limits: PingLimits) -> PingOutcome {
    let tcp = match connect_with_retries(shared, addr, limits).await {
        Ok(tcp) => tcp,
        Err(outcome) => return outcome,
    };
    match call(shared, tcp, node, limits, &TcpMessage::Ping).await {
        Ok(TcpMessage::Pong) => PingOutcome::Pong,
        Ok(_) => PingOutcome::Refused,
        Err(outcome) => outcome,
    }
}

/// Opens a TCP connection, with retries. Success proves that the host is alive, but not that its netd is.
pub(super) async fn connect_with_retries(
    shared: &GossipShared,
    addr: SocketAddr,
    limits: PingLimits,
) -> std::result::Result<TcpStream, PingOutcome> {
    for _ in 0..limits.tries {
        match timeout(limits.connect, shared.connect(addr)).await {
            Ok(Ok(tcp)) => return Ok(tcp),
            Ok(Err(e)) if matches!(e.kind(), ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset) => {
                return Err(PingOutcome::Refused);
            }
            // No route. It may return within the probe timeout.
            Ok(Err(_)) => sleep(limits.connect).await,
            Err(_) => {}
        }
    }
    Err(PingOutcome::Silent)
}

/// Sends one message to the daemon of `node`, and reads its answer.
pub(super) async fn call(
    shared: &GossipShared,
    tcp: TcpStream,
    node: NodeId,
    limits: PingLimits,
    message: &TcpMessage,
) -> std::result::Result<TcpMessage, PingOutcome> {
    match timeout(limits.pong, exchange(&shared.tls, tcp, message)).await {
        Ok(Ok((responder, answer))) if responder == node => Ok(answer),
        // Another node has this address now.
        Ok(Ok(_)) => Err(PingOutcome::Silent),
        Ok(Err(_)) => Err(PingOutcome::Refused),
        Err(_) => Err(PingOutcome::Hung),
    }
}

async fn exchange(tls: &Tls, tcp: TcpStream, message: &TcpMessage) -> Result<(NodeId, TcpMessage)> {
    tcp.set_nodelay(true)?;
    let (mut stream, peer) = tls.connect(tcp).await?;
    write(&mut stream, message).await?;
    Ok((peer.node, read(&mut stream).await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::tests::World;

    #[tokio::test(flavor = "multi_thread")]
    async fn each_message_is_checked_against_the_log() {
        let w = World::new(2);
        let one = w.start(1).await;
        let (key, c) = &w.nodes[&2];
        let tls = Tls::new(c, key).unwrap();
        let tcp = TcpStream::connect(one.listen()).await.unwrap();
        let (mut s, _) = tls.connect(tcp).await.unwrap();
        let offer = TcpMessage::Offer { root: 1, members: 1 };
        let differ = || TcpMessage::Differ {
            members: None,
            pages: Some(Vec::new()),
        };
        // Three comparisons on one connection; in the middle of the third the node is removed.
        for round in 0..3 {
            write(&mut s, &offer).await.unwrap();
            let TcpMessage::Answer { members, summary } = read(&mut s).await.unwrap() else {
                panic!("no answer");
            };
            assert!(members.is_some() && summary.is_some());
            if round == 2 {
                w.change(|i| {
                    i.nodes.remove(&NodeId(2));
                });
            }
            write(&mut s, &differ()).await.unwrap();
            match read(&mut s).await {
                Ok(TcpMessage::Rows { .. }) if round < 2 => {}
                Err(_) if round == 2 => return,
                other => panic!("round {round}: {other:?}"),
            }
            let nothing = TcpMessage::Rows {
                rows: Vec::new(),
                want: Vec::new(),
            };
            write(&mut s, &nothing).await.unwrap();
            assert!(matches!(read(&mut s).await, Ok(TcpMessage::Done)));
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn connections_that_wait_leave_room_for_pings() {
        let w = World::new(2);
        let one = w.start(1).await;
        let (key, c) = &w.nodes[&2];
        let tls = Tls::new(c, key).unwrap();
        let (_, offer) = one.shared.lock().offer();
        let mut all = Vec::new();
        let mut closed = 0;
        for _ in 0..MAX_IDLE + 5 {
            let tcp = TcpStream::connect(one.listen()).await.unwrap();
            let (mut s, _) = tls.connect(tcp).await.unwrap();
            write(&mut s, &offer).await.unwrap();
            assert!(matches!(read(&mut s).await, Ok(TcpMessage::Answer { .. })));
            all.push(s);
        }
        for s in &mut all[MAX_IDLE..] {
            closed += usize::from(read(s).await.is_err());
        }
        assert_eq!(closed, 5);
        // The others go on.
        write(&mut all[0], &offer).await.unwrap();
        assert!(matches!(read(&mut all[0]).await, Ok(TcpMessage::Answer { .. })));
        let limits = netd_gossip::membership::Allowance::default().ping();
        assert_eq!(
            ping(&one.shared, one.listen(), NodeId(1), limits).await,
            PingOutcome::Pong
        );
    }
}
