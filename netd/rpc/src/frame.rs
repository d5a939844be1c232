//! Frames: length (4 octets, big endian), then JSON.

use std::{
    io::{Error, ErrorKind, Result},
    sync::Arc,
};

use model::Intent;
use netd_sync::watch;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::{Instant, sleep_until, timeout},
};

use crate::{IDLE, MISSED, beat};

/// Maximum allocation ahead of received data, in bytes.
const PIECE: usize = 64 << 10;

/// Reads a frame of at most `max` bytes. Not cancel-safe.
pub async fn read_bytes(from: &mut (impl AsyncRead + Unpin), max: usize) -> Result<Vec<u8>> {
    let len = usize::try_from(from.read_u32().await?).unwrap_or(usize::MAX);
    if len > max {
        let why = format!("a message of {len} bytes exceeds the limit of {max}");
        return Err(Error::new(ErrorKind::InvalidData, why));
    }
    // Grow with the data received, so that a hostile length costs no memory.
    let mut out = Vec::with_capacity(len.min(PIECE));
    let limit = u64::try_from(len).unwrap_or(u64::MAX);
    from.take(limit).read_to_end(&mut out).await?;
    if out.len() < len {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    Ok(out)
}

pub async fn read<T: DeserializeOwned>(from: &mut (impl AsyncRead + Unpin), max: usize) -> Result<T> {
    let bytes = read_bytes(from, max).await?;
    serde_json::from_slice(&bytes).map_err(|e| Error::new(ErrorKind::InvalidData, e))
}

pub fn encode<T: Serialize>(message: &T) -> Result<Vec<u8>> {
    let mut out = vec![0; 4];
    serde_json::to_writer(&mut out, message)?;
    set_length(&mut out)?;
    Ok(out)
}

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

pub async fn write<T: Serialize>(to: &mut (impl AsyncWrite + Unpin), message: &T) -> Result<()> {
    to.write_all(&encode(message)?).await?;
    to.flush().await
}

/// Writes an encoded frame. Fails after [`IDLE`], which cuts off a peer that has stopped reading.
pub async fn send(to: &mut (impl AsyncWrite + Unpin), frame: &[u8]) -> Result<()> {
    timeout(IDLE, async {
        to.write_all(frame).await?;
        to.flush().await
    })
    .await?
}

/// Reads messages in a separate task, because reading a frame is not cancel-safe. Stops when the stream ends,
/// [`MISSED`] heartbeats pass in silence, or the receiver is dropped.
pub fn read_all<T>(
    mut rd: impl AsyncRead + Unpin + Send + 'static,
    max: usize,
    intent: watch::Receiver<Arc<Intent>>,
) -> mpsc::Receiver<Result<T>>
where
    T: serde::de::DeserializeOwned + Send + 'static,
{
    let (tx, rx) = mpsc::channel(16);
    tokio::spawn(async move {
        loop {
            let since = Instant::now();
            let silent = || since + beat(&intent.borrow()) * MISSED;
            let read = read_bytes(&mut rd, max);
            tokio::pin!(read);
            let got = loop {
                let until = silent();
                tokio::select! {
                    got = &mut read => break Ok(got),
                    // The heartbeat setting may have changed during the wait.
                    () = sleep_until(until) => if silent() <= until {
                        break Err(());
                    },
                    () = tx.closed() => return,
                }
            };
            let got = match got {
                Ok(Ok(bytes)) => match serde_json::from_slice(&bytes) {
                    Ok(m) => Ok(m),
                    Err(e) => {
                        // Most likely a message of a newer version.
                        tracing::debug!(error = %e, "a message was skipped");
                        continue;
                    }
                },
                Ok(Err(e)) => Err(e),
                Err(()) => Err(ErrorKind::TimedOut.into()),
            };
            let end = got.is_err();
            if tx.send(got).await.is_err() || end {
                return;
            }
        }
    });
    rx
}
