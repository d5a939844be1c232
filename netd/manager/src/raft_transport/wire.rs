//! Frames of a stream between managers: length (4 octets, big endian), kind (1 octet), body.

use std::io::{Error, ErrorKind, Result};

use model::ApiError;
use netd_raft::peer::Message;
use netd_rpc::{IDLE_TIMEOUT, frame};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::timeout,
};

use super::LogPosition;

/// In bytes. A Raft message holds one large entry, or up to 1 MiB of small ones.
pub(super) const MAX_FRAME: usize = 8 << 20;
/// Size of a snapshot piece, in bytes.
pub(super) const PIECE_LEN: usize = 64 << 10;
/// In bytes; the same limit as in the log.
pub(super) const MAX_SNAPSHOT: u64 = 1 << 30;

/// The dialling manager sends the first four kinds, and the accepting one the others. The order of the variants is the
/// wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Frame {
    /// An encoded Raft message.
    Message(Vec<u8>),
    /// Starts a snapshot: its Raft message without the data, and the data's length.
    Snapshot { message: Vec<u8>, octets: u64 },
    /// The next piece of the snapshot.
    Piece(Vec<u8>),
    /// Microseconds of the sender's clock, to be sent back.
    Ping(u64),
    /// Answer to a ping.
    Pong {
        sent: u64,
        term: u64,
        last_index: u64,
        applied: u64,
    },
    /// Acknowledges one piece.
    Taken,
    /// The snapshot has come whole, and was handed to Raft.
    Arrived,
    /// Ends the stream: as of `revision`, the dialling node is not a manager of this cluster.
    Refused { revision: u64, why: String },
}

impl Frame {
    pub(super) fn pong(sent: u64, standing: LogPosition) -> Frame {
        Frame::Pong {
            sent,
            term: standing.term,
            last_index: standing.last_index,
            applied: standing.applied,
        }
    }

    pub(super) fn message(message: &Message) -> Result<Frame> {
        message.encode().map(Frame::Message).map_err(Error::other)
    }

    /// Appends the frame to a buffer.
    pub(super) fn put(&self, out: &mut Vec<u8>) -> Result<()> {
        let body = postcard::to_allocvec(self).map_err(Error::other)?;
        out.extend_from_slice(&frame::encode_bytes(&body)?);
        Ok(())
    }
}

/// Writes what is in a buffer, and empties it. A peer that does not read is cut off.
pub(super) async fn flush(writer: &mut (impl AsyncWrite + Unpin), buffer: &mut Vec<u8>) -> Result<()> {
    timeout(IDLE_TIMEOUT, async {
        writer.write_all(buffer).await?;
        writer.flush().await
    })
    .await??;
    buffer.clear();
    Ok(())
}

/// Reads a frame. Not cancel-safe. Fails after [`IDLE_TIMEOUT`] of silence.
pub(super) async fn read(reader: &mut (impl AsyncRead + Unpin)) -> Result<Frame> {
    let bytes = timeout(IDLE_TIMEOUT, frame::read_bytes(reader, MAX_FRAME)).await??;
    postcard::from_bytes(&bytes).map_err(|e| Error::new(ErrorKind::InvalidData, e))
}

/// Reads frames in a separate task, until the stream ends or the receiver is dropped.
pub(super) fn read_all(mut reader: impl AsyncRead + Unpin + Send + 'static) -> mpsc::Receiver<Result<Frame>> {
    let (tx, rx) = mpsc::channel(64);
    netd_support::sync::spawn(async move {
        loop {
            let frame = tokio::select! {
                frame = read(&mut reader) => frame,
                () = tx.closed() => return,
            };
            let failed = frame.is_err();
            if tx.send(frame).await.is_err() || failed {
                return;
            }
        }
    });
    rx
}

/// The text of an error with its hint.
pub(super) fn error_text(e: &ApiError) -> String {
    model::hint::inline(&e.message, &e.hint)
}
