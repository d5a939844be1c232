//! Keeps the outgoing Raft stream to one manager connected. One task runs for each other manager: it dials with
//! backoff, writes queued messages and snapshot pieces, and pings to measure the round trip and to detect silence.

use std::{
    future::poll_fn,
    io::{Error, ErrorKind, Result},
    sync::Arc,
    time::{Duration, Instant},
};

use cluster::recovery::EPOCH;
use netd_identity::IdentityError;
use netd_raft::peer::Message;
use netd_rpc::{IDLE_TIMEOUT, frame, message::ToManager};
use netd_support::sync::watch;
use netd_util::Backoff;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    LogPosition, OtherManager, TransportShared,
    queue::Dropped,
    wire::{self, Frame, PIECE_LEN},
    writer::StreamWriter,
};

/// TCP connect and TLS handshake may take this long.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after the first failure to connect; it doubles with each one.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Short enough to reach a returning manager within one election timeout.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// Pause after a refusal, where a quick retry would not help.
const REFUSAL_DELAY: Duration = Duration::from_secs(2);
/// Ping interval.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// A ping that is not answered for so long ends the stream.
const PONG_TIMEOUT: Duration = Duration::from_secs(5);
/// Snapshot pieces in flight. Few, because data in the kernel's buffers delays heartbeats.
const MAX_PIECES_IN_FLIGHT: usize = 4;

/// Connects to `peer` again and again, until the task is aborted.
pub(super) async fn run(shared: Arc<TransportShared>, peer: Arc<OtherManager>) {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    loop {
        let Err(error) = connect_and_serve(&shared, &peer, &mut backoff).await else {
            // Reconnect with the new certificate before the old one expires.
            continue;
        };
        record_failure(&shared, &peer, error.to_string());

        // Jitter keeps two managers from missing each other repeatedly.
        sleep(backoff.next_delay().mul_f64(0.5 + rand::random::<f64>() / 2.0)).await;
    }
}

/// Marks `peer` as unreachable, and tells Raft if messages to it may have been lost.
fn record_failure(shared: &TransportShared, peer: &OtherManager, why: String) {
    tracing::debug!(manager = %peer.node, addr = %peer.addr, "no stream to a manager: {why}");
    let was_reached = {
        let mut view = peer.view();
        view.problem = Some(why);
        std::mem::take(&mut view.reached)
    };

    let dropped = peer.queue().clear_after_failure(Instant::now());
    if was_reached {
        shared.changed.send_modify(|n| *n += 1);
    }
    // A stream that was working may have had messages in flight, even if the queue has dropped none.
    if dropped.is_some() || was_reached {
        shared.report_dropped(peer.raft, dropped.unwrap_or(Dropped { snapshot: false }));
    }
}

/// Runs one stream. Returns `Ok` if it ended because this node's certificate was renewed.
async fn connect_and_serve(shared: &TransportShared, peer: &OtherManager, backoff: &mut Backoff) -> Result<()> {
    let cert_renewals = shared.tls.watch_replacements();
    let connected = timeout(CONNECT_TIMEOUT, async {
        let tcp = TcpStream::connect(peer.addr).await?;
        tcp.set_nodelay(true)?;
        let (mut stream, identity) = shared.tls.connect(tcp).await?;
        if identity.node != peer.node {
            return Err(Error::other(IdentityError::Other {
                want: peer.node,
                got: identity.node,
            }));
        }
        shared.require_manager(&identity, peer.raft).map_err(Error::other)?;

        let hello = ToManager::Raft {
            from: shared.raft,
            to: peer.raft,
        };
        frame::write(&mut stream, &hello).await?;
        Ok(stream)
    });
    let stream = connected
        .await
        .unwrap_or_else(|_| Err(Error::new(ErrorKind::TimedOut, "it does not answer")))?;

    Link {
        shared,
        peer,
        begun: Instant::now(),
        sending: None,
    }
    .serve(stream, cert_renewals, backoff)
    .await
}

/// A partly sent snapshot.
struct SnapshotSend {
    data: Vec<u8>,
    offset: usize,
    pieces_in_flight: usize,
}

/// One open stream. Dropping it closes the writer, and reports an unfinished snapshot as failed.
struct Link<'a> {
    shared: &'a TransportShared,
    peer: &'a OtherManager,
    begun: Instant,
    sending: Option<SnapshotSend>,
}

impl Drop for Link<'_> {
    fn drop(&mut self) {
        self.peer.out().close();
        if self.sending.is_some() {
            self.shared.inbox.snapshot_sent(self.peer.raft, false);
        }
    }
}

impl Link<'_> {
    fn elapsed_micros(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    async fn serve(
        &mut self,
        stream: impl AsyncRead + AsyncWrite + Send + 'static,
        mut cert_renewals: watch::Receiver<u64>,
        backoff: &mut Backoff,
    ) -> Result<()> {
        let (reader, writer) = tokio::io::split(stream);
        self.peer.out().open(Box::new(writer));
        let mut frames = wire::read_all(reader);
        let mut ping = interval(PING_INTERVAL);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_pong = Instant::now();

        loop {
            if self.fill()? {
                // A peer that does not read is cut off.
                timeout(IDLE_TIMEOUT, poll_fn(|cx| self.peer.out().poll(cx))).await??;
                continue;
            }
            // A renewed certificate waits for a snapshot in progress, which a new stream could not resume.
            if self.sending.is_none() && cert_renewals.has_changed().unwrap_or(false) {
                return Ok(());
            }

            tokio::select! {
                () = self.peer.wake.notified() => {}
                _ = cert_renewals.changed(), if self.sending.is_none() => return Ok(()),
                frame = frames.recv() => {
                    let frame = frame.unwrap_or(Err(ErrorKind::UnexpectedEof.into()))?;
                    if let Frame::Pong { .. } = frame {
                        last_pong = Instant::now();
                    }
                    self.handle_frame(frame, backoff)?;
                }
                _ = ping.tick() => {
                    if last_pong.elapsed() > PONG_TIMEOUT {
                        return Err(Error::new(ErrorKind::TimedOut, "it has stopped answering"));
                    }
                    self.peer.out().put(&Frame::Ping(self.elapsed_micros()))?;
                }
            }
        }
    }

    /// Buffers queued messages, then a snapshot piece. Returns whether there is anything to write.
    fn fill(&mut self) -> Result<bool> {
        let peer = self.peer;
        let mut out = peer.out();
        if let Some(e) = out.take_failure() {
            return Err(e);
        }

        let snapshot = {
            let mut queue = peer.queue();
            out.fill(&mut queue, Instant::now())?;
            match self.sending {
                None => queue.snapshot.take(),
                Some(_) => None,
            }
        };
        if let Some(message) = snapshot {
            self.begin_snapshot(message, &mut out)?;
        }

        if let Some(snapshot) = &mut self.sending
            && snapshot.pieces_in_flight < MAX_PIECES_IN_FLIGHT
            && snapshot.offset < snapshot.data.len()
        {
            let end = (snapshot.offset + PIECE_LEN).min(snapshot.data.len());
            out.put(&Frame::Piece(
                snapshot.data.get(snapshot.offset..end).unwrap_or_default().to_vec(),
            ))?;
            snapshot.offset = end;
            snapshot.pieces_in_flight += 1;
        }
        Ok(out.has_pending())
    }

    fn begin_snapshot(&mut self, mut message: Message, out: &mut StreamWriter) -> Result<()> {
        let data = message
            .snapshot
            .as_mut()
            .map(|snapshot| std::mem::take(&mut snapshot.data))
            .unwrap_or_default();
        tracing::info!(manager = %self.peer.node, octets = data.len(), "sending a snapshot");
        out.put(&Frame::Snapshot {
            message: message.encode().map_err(Error::other)?,
            octets: data.len() as u64,
        })?;
        self.sending = Some(SnapshotSend {
            data,
            offset: 0,
            pieces_in_flight: 0,
        });
        Ok(())
    }

    fn handle_frame(&mut self, frame: Frame, backoff: &mut Backoff) -> Result<()> {
        match frame {
            Frame::Pong {
                sent,
                term,
                last_index,
                applied,
            } => {
                backoff.reset();
                let sample = Duration::from_micros(self.elapsed_micros().saturating_sub(sent));
                self.record_pong(
                    sample,
                    LogPosition {
                        term,
                        last_index,
                        applied,
                    },
                );
            }
            Frame::Taken => {
                if let Some(snapshot) = &mut self.sending {
                    snapshot.pieces_in_flight = snapshot.pieces_in_flight.saturating_sub(1);
                }
            }
            Frame::Arrived => {
                if self.sending.take().is_some() {
                    self.shared.inbox.snapshot_sent(self.peer.raft, true);
                }
            }
            Frame::Refused { revision, why } => {
                backoff.set_next(REFUSAL_DELAY);
                if revision / EPOCH > self.shared.intent.borrow().revision / EPOCH {
                    // Recovery starts a new epoch of revisions, so the cluster was recovered without this manager.
                    self.shared.superseded.send_replace(Some(self.peer.addr));
                }
                return Err(Error::other(why));
            }
            // These frames only travel in the other direction.
            Frame::Message(_) | Frame::Snapshot { .. } | Frame::Piece(_) | Frame::Ping(_) => {
                return Err(Error::new(ErrorKind::InvalidData, "an unexpected frame"));
            }
        }
        Ok(())
    }

    /// Marks the peer as reachable, and updates its log position and round-trip time.
    fn record_pong(&self, sample: Duration, standing: LogPosition) {
        let mut view = self.peer.view();
        let was_reached = view.reached;
        let smoothed = match view.round_trip {
            // The same weights as TCP's smoothed round-trip time (RFC 6298).
            Some(old) if was_reached => (old * 7 + sample) / 8,
            _ => sample,
        };
        view.round_trip = Some(smoothed);
        view.standing = Some(standing);
        view.problem = None;
        view.reached = true;
        drop(view);

        self.shared.inbox.round_trip(self.peer.raft, smoothed);
        if !was_reached {
            tracing::info!(manager = %self.peer.node, addr = %self.peer.addr, "connected to a manager");
            self.shared.changed.send_modify(|n| *n += 1);
        }
    }
}
