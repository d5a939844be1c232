//! Receives the Raft stream that another manager has opened: checks the sender, hands its messages to the Raft thread,
//! reassembles snapshots from their pieces, and answers pings.

use std::{
    collections::BTreeMap,
    io::{Error, ErrorKind, Result},
};

use model::ApiError;
use netd_identity::PeerId;
use netd_raft::peer::Message;
use netd_util::IgnorePoison;
use tokio::{io::AsyncWrite, net::TcpStream, sync::oneshot, task::JoinSet};
use tokio_rustls::server::TlsStream;

use super::{
    Inbox, RaftTransport, TransportShared, thread,
    wire::{self, Frame, MAX_SNAPSHOT, flush},
};

/// Inbound streams by Raft id. Dropping a sender ends its stream, so a manager's new stream replaces its old one.
pub(super) type AcceptedStreams = BTreeMap<u64, oneshot::Sender<()>>;

/// A partly received snapshot.
pub(super) struct SnapshotReceive {
    message: Message,
    /// The declared length of the data.
    octets: u64,
    data: Vec<u8>,
}

impl RaftTransport {
    /// Receives messages until the stream ends. `peer` comes from the certificate, `from` and `to` from the first
    /// message.
    pub async fn accept(&self, mut stream: TlsStream<TcpStream>, peer: PeerId, from: u64, to: u64) -> Result<()> {
        thread::adopt(stream.get_mut().0)?;
        // The set aborts its task if the caller goes away.
        let mut task = JoinSet::new();
        task.spawn_on(self.clone().receive(stream, peer, from, to), &thread::handle());
        task.join_next().await.transpose()?.unwrap_or(Ok(()))
    }

    async fn receive(self, stream: TlsStream<TcpStream>, peer: PeerId, from: u64, to: u64) -> Result<()> {
        let shared = &self.0.shared;
        let (mut reader, mut writer) = tokio::io::split(stream);

        let refusal = match shared.require_manager(&peer, from) {
            Err(e) => Some(e.into()),
            Ok(()) if to != shared.raft => Some(ApiError::new(
                model::Code::Conflict,
                format!("this manager is {} in Raft, not {to}", shared.raft),
                "",
            )),
            Ok(()) => None,
        };
        if let Some(e) = refusal {
            return refuse(shared, &mut writer, &e).await;
        }

        let (tx, mut ended) = oneshot::channel();
        shared.accepted.lock().ignore_poison().insert(from, tx);

        let mut out = Vec::new();
        let mut partial_snapshot = None;
        loop {
            let frame = tokio::select! {
                frame = wire::read(&mut reader) => frame?,
                _ = &mut ended => return Err(Error::other("the manager has opened another stream")),
            };

            // Check every message: the peer may have been demoted or removed since the last one.
            if let Err(e) = shared.require_manager(&peer, from) {
                return refuse(shared, &mut writer, &e.into()).await;
            }
            handle_frame(
                shared.raft,
                &*shared.inbox,
                frame,
                from,
                &mut partial_snapshot,
                &mut out,
            )?;
            if !out.is_empty() {
                flush(&mut writer, &mut out).await?;
            }
        }
    }
}

/// Tells the peer why its stream is refused, and returns that as an error.
async fn refuse(shared: &TransportShared, writer: &mut (impl AsyncWrite + Unpin), e: &ApiError) -> Result<()> {
    let mut out = Vec::new();
    let revision = shared.intent.borrow().revision;
    let why = wire::error_text(e);
    Frame::Refused {
        revision,
        why: why.clone(),
    }
    .put(&mut out)?;
    flush(writer, &mut out).await?;
    Err(Error::new(ErrorKind::PermissionDenied, why))
}

/// Handles a frame from manager `from` to this manager, `raft`. Appends replies to `out`.
pub(super) fn handle_frame(
    raft: u64,
    inbox: &dyn Inbox,
    frame: Frame,
    from: u64,
    partial_snapshot: &mut Option<SnapshotReceive>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let invalid_data = |why: &str| Err(Error::new(ErrorKind::InvalidData, why.to_owned()));
    match frame {
        Frame::Ping(sent) => Frame::pong(sent, inbox.standing()).put(out)?,
        Frame::Message(bytes) => {
            let message = Message::decode(&bytes).map_err(Error::other)?;
            // A snapshot must come as `Frame::Snapshot` and its pieces.
            if message.from != from || message.to != raft || message.snapshot.is_some() {
                return invalid_data("a Raft message has the wrong sender or recipient");
            }
            // A full inbox counts as packet loss; Raft resends.
            inbox.message(message);
        }
        Frame::Snapshot { message, octets } => {
            let message = Message::decode(&message).map_err(Error::other)?;
            // This frame only announces the snapshot. All of its data follows in pieces.
            let is_announcement = message
                .snapshot
                .as_ref()
                .is_some_and(|snapshot| snapshot.data.is_empty());
            if message.from != from || message.to != raft || !is_announcement || octets > MAX_SNAPSHOT {
                return invalid_data("an invalid snapshot");
            }

            *partial_snapshot = Some(SnapshotReceive {
                message,
                octets,
                data: Vec::new(),
            });
            deliver_if_complete(inbox, partial_snapshot, out)?;
        }
        Frame::Piece(piece) => {
            let Some(transfer) = partial_snapshot else {
                return invalid_data("a snapshot chunk arrived with no transfer in progress");
            };
            if transfer.data.len() as u64 + piece.len() as u64 > transfer.octets {
                return invalid_data("a snapshot exceeds its declared length");
            }

            transfer.data.extend_from_slice(&piece);
            Frame::Taken.put(out)?;
            deliver_if_complete(inbox, partial_snapshot, out)?;
        }
        Frame::Pong { .. } | Frame::Taken | Frame::Arrived | Frame::Refused { .. } => {
            return invalid_data("an unexpected frame");
        }
    }
    Ok(())
}

/// Hands the snapshot to Raft and acknowledges it, once all its data has arrived.
fn deliver_if_complete(
    inbox: &dyn Inbox,
    partial_snapshot: &mut Option<SnapshotReceive>,
    out: &mut Vec<u8>,
) -> Result<()> {
    let Some(mut transfer) = partial_snapshot.take_if(|transfer| transfer.data.len() as u64 >= transfer.octets) else {
        return Ok(());
    };

    if let Some(snapshot) = &mut transfer.message.snapshot {
        snapshot.data = transfer.data;
    }
    // Unlike a message, a snapshot is not dropped silently. Ending the stream tells its sender that it has failed.
    if !inbox.message(transfer.message) {
        return Err(Error::other("cannot queue the snapshot"));
    }
    Frame::Arrived.put(out)
}
