//! Frames the messages between nodes: a length (4 bytes, big-endian), then the payload, which is usually JSON.

use std::{
    io::{Error, ErrorKind, Result},
    sync::Arc,
};

use model::Intent;
use netd_support::sync::watch;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

use crate::{IDLE_TIMEOUT, MISSED, heartbeat_interval};

/// Maximum allocation ahead of received data, in bytes.
const MAX_PREALLOCATION: usize = 64 << 10;

/// Reads a frame of at most `max` bytes. Not cancel-safe.
pub async fn read_bytes(reader: &mut (impl AsyncRead + Unpin), max: usize) -> Result<Vec<u8>> {
    let len = usize::try_from(reader.read_u32().await?).unwrap_or(usize::MAX);
    if len > max {
        let why = format!("a message of {len} bytes exceeds the limit of {max}");
        return Err(Error::new(ErrorKind::InvalidData, why));
    }

    // Grow with the data received, so that a hostile length costs no memory.
    let mut out = Vec::with_capacity(len.min(MAX_PREALLOCATION));
    let limit = u64::try_from(len).unwrap_or(u64::MAX);
    reader.take(limit).read_to_end(&mut out).await?;
    if out.len() < len {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(out)
}

/// Reads a frame of at most `max` bytes, and parses it as JSON. Not cancel-safe.
pub async fn read<T: DeserializeOwned>(reader: &mut (impl AsyncRead + Unpin), max: usize) -> Result<T> {
    let bytes = read_bytes(reader, max).await?;
    serde_json::from_slice(&bytes).map_err(|e| Error::new(ErrorKind::InvalidData, e))
}

/// Encodes `message` as a JSON frame.
pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>> {
    let mut out = vec![0; 4];
    serde_json::to_writer(&mut out, message)?;
    set_length(&mut out)?;
    Ok(out)
}

/// Puts raw bytes into a frame.
pub fn encode_bytes(bytes: &[u8]) -> Result<Vec<u8>> {
    let mut out = vec![0; 4];
    out.extend_from_slice(bytes);
    set_length(&mut out)?;
    Ok(out)
}

fn set_length(frame: &mut [u8]) -> Result<()> {
    let len = u32::try_from(frame.len().saturating_sub(4)).map_err(Error::other)?;
    if let Some(head) = frame.first_chunk_mut::<4>() {
        *head = len.to_be_bytes();
    }
    Ok(())
}

/// Writes `message` as a JSON frame and flushes it, without a timeout.
pub async fn write<T: Serialize>(writer: &mut (impl AsyncWrite + Unpin), message: &T) -> Result<()> {
    writer.write_all(&encode(message)?).await?;
    writer.flush().await
}

/// Writes an encoded frame. Fails after [`IDLE_TIMEOUT`], which cuts off a peer that has stopped reading.
pub async fn send(writer: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> Result<()> {
    timeout(IDLE_TIMEOUT, async {
        writer.write_all(frame).await?;
        writer.flush().await
    })
    .await?
}

/// Reads messages in a separate task, because reading a frame is not cancel-safe. Stops when the stream ends,
/// [`MISSED`] heartbeats pass in silence, or the receiver is dropped.
pub fn read_all<T>(
    mut reader: impl AsyncRead + Unpin + Send + 'static,
    max: usize,
    intent: watch::Receiver<Arc<Intent>>,
) -> mpsc::Receiver<Result<T>>
where
    T: serde::de::DeserializeOwned + Send + 'static,
{
    let (tx, rx) = mpsc::channel(16);
    netd_support::sync::spawn(async move {
        loop {
            let frame = tokio::select! {
                frame = read_unless_silent(&mut reader, max, &intent) => frame,
                () = tx.closed() => return,
            };
            let message = match frame {
                Ok(bytes) => match serde_json::from_slice(&bytes) {
                    Ok(message) => Ok(message),
                    Err(e) => {
                        // Most likely a message of a newer version.
                        tracing::debug!(error = %e, "a message was skipped");
                        continue;
                    }
                },
                Err(e) => Err(e),
            };

            let stream_failed = message.is_err();
            if tx.send(message).await.is_err() || stream_failed {
                return;
            }
        }
    });
    rx
}

/// Reads one frame, or fails with `TimedOut` after [`MISSED`] heartbeat intervals.
async fn read_unless_silent(
    reader: &mut (impl AsyncRead + Unpin),
    max: usize,
    intent: &watch::Receiver<Arc<Intent>>,
) -> Result<Vec<u8>> {
    let started = Instant::now();
    let current_deadline = || started + heartbeat_interval(&intent.borrow()) * MISSED;
    let read = read_bytes(reader, max);
    tokio::pin!(read);

    loop {
        let deadline = current_deadline();
        tokio::select! {
            frame = &mut read => return frame,
            // The heartbeat setting may have changed during the wait.
            () = sleep_until(deadline) => if current_deadline() <= deadline {
                return Err(ErrorKind::TimedOut.into());
            },
        }
    }
}
