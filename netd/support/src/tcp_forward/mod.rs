//! Carries one TCP connection of `netctl forward` between netctl and the node of a task.
//!
//! Each of the two ends has a TCP connection, and they share a byte stream, which may pass through ssh and other nodes.
//! The stream carries the frames of `exec` rather than bare bytes, for two reasons. A half-close does not survive ssh and
//! `netctl dial-stdio`. And with bare bytes, a stream that breaks would look like a complete response.
//!
//! | frame | meaning |
//! |---|---|
//! | `Stdin` | data, in either direction; an empty frame is a half-close |
//! | `Error` | last frame: the sender's TCP connection has failed |
//! | `Exit` | last frame of the task's end: both directions have ended, and all data is delivered |

use std::io;

use model::api::ExecFrame;
use nix::{
    libc::linger,
    sys::socket::{setsockopt, sockopt},
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
    sync::oneshot,
};

/// The value of the HTTP header `Upgrade`.
pub const PROTOCOL: &str = "netd-forward";

/// The end of the stream that a program holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// netctl, whose TCP connection comes from the user's program.
    Client,
    /// netd, whose TCP connection leads to the task.
    Task,
}

/// Why a forwarded connection has not ended in order.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The TCP connection of this end has failed, usually by a reset.
    #[error("{0}")]
    Connection(io::Error),
    /// The TCP connection of the other end has failed.
    #[error("{0}")]
    OtherEnd(String),
    /// The stream has ended before its last frame.
    #[error("the stream through netd has ended")]
    Stream(#[source] io::Error),
}

/// Copies between `connection` and the stream until both directions have ended, and passes on each half-close.
///
/// If this fails or is cancelled, or the process is killed, the connection is reset. So its peer cannot take a part of
/// the data for the whole.
pub async fn relay(
    end: End,
    mut connection: TcpStream,
    mut from_stream: impl AsyncRead + Unpin,
    mut to_stream: impl AsyncWrite + Unpin,
) -> Result<(), RelayError> {
    set_reset_on_close(&connection, true).map_err(RelayError::Connection)?;
    connection.set_nodelay(true).map_err(RelayError::Connection)?;

    {
        let (from_connection, to_connection) = connection.split();
        let (report_delivery, delivery) = oneshot::channel();
        let mut receiving = std::pin::pin!(receive(&mut from_stream, to_connection, report_delivery));
        tokio::select! {
            received = &mut receiving => received?,
            sent = send(end, from_connection, &mut to_stream, delivery) => match (end, sent) {
                (End::Task, sent) => sent?,
                // The client closes last, because closing ends its ssh, which may still hold data for the task.
                (End::Client, Err(error @ RelayError::Connection(_))) => {
                    let _ = receiving.await;
                    return Err(error);
                }
                (End::Client, _) => receiving.await?,
            },
        }
    }
    set_reset_on_close(&connection, false).map_err(RelayError::Connection)
}

/// Closes `connection` with a reset, which tells its peer that nothing was served.
pub fn reset(connection: TcpStream) {
    // If the option cannot be set, an ordinary close is the next best.
    let _ = set_reset_on_close(&connection, true);
}

/// Ends a stream that carries no connection, because the client has only asked for a check.
pub async fn end_check(mut to_stream: impl AsyncWrite + Unpin) -> Result<(), RelayError> {
    write_frame(&mut to_stream, &ExecFrame::Exit(0)).await
}

/// Sends the connection's data and its end. Then waits for the `delivery` of the other direction, and sends the last frame.
async fn send(
    end: End,
    mut from_connection: impl AsyncRead + Unpin,
    to_stream: &mut (impl AsyncWrite + Unpin),
    delivery: oneshot::Receiver<io::Result<()>>,
) -> Result<(), RelayError> {
    let mut buffer = vec![0; ExecFrame::MAX_PAYLOAD];
    let outcome = loop {
        let length = match from_connection.read(&mut buffer).await {
            Ok(length) => length,
            Err(error) => break Err(error),
        };
        write_frame(to_stream, &ExecFrame::Stdin(buffer[..length].to_vec())).await?;
        if length == 0 {
            break delivery.await.unwrap_or_else(|gone| Err(io::Error::other(gone)));
        }
    };

    match &outcome {
        Ok(()) if end == End::Task => write_frame(to_stream, &ExecFrame::Exit(0)).await?,
        Ok(()) => {}
        Err(error) => write_frame(to_stream, &ExecFrame::Error(error.to_string())).await?,
    }
    outcome.map_err(RelayError::Connection)
}

/// Writes the stream's data to the connection, and returns at the last frame.
///
/// A failed write goes to `report_delivery` and does not end this function. A server may answer and close without
/// reading the whole request, and [`send`] must still pass that answer on.
async fn receive(
    from_stream: &mut (impl AsyncRead + Unpin),
    mut to_connection: impl AsyncWrite + Unpin,
    report_delivery: oneshot::Sender<io::Result<()>>,
) -> Result<(), RelayError> {
    let mut unreported = Some(report_delivery);
    loop {
        let data = match read_frame(from_stream).await.map_err(RelayError::Stream)? {
            ExecFrame::Stdin(data) if unreported.is_some() => data,
            ExecFrame::Exit(_) => return Ok(()),
            ExecFrame::Error(message) => return Err(RelayError::OtherEnd(message)),
            _ => continue,
        };

        let outcome = if data.is_empty() {
            to_connection.shutdown().await
        } else {
            to_connection.write_all(&data).await
        };
        if let Some(report) = unreported.take_if(|_| data.is_empty() || outcome.is_err()) {
            // `send` has stopped listening if its own direction has failed.
            let _ = report.send(outcome);
        }
    }
}

async fn read_frame(from_stream: &mut (impl AsyncRead + Unpin)) -> io::Result<ExecFrame> {
    let mut head = [0; 8];
    from_stream.read_exact(&mut head).await?;
    let (kind, length) = ExecFrame::decode_head(head)?;
    let mut payload = vec![0; length];
    from_stream.read_exact(&mut payload).await?;
    ExecFrame::decode(kind, payload)
}

async fn write_frame(to_stream: &mut (impl AsyncWrite + Unpin), frame: &ExecFrame) -> Result<(), RelayError> {
    to_stream.write_all(&frame.encode()).await.map_err(RelayError::Stream)?;
    to_stream.flush().await.map_err(RelayError::Stream)
}

/// A linger time of zero makes `close` send a reset (socket(7)).
fn set_reset_on_close(connection: &TcpStream, resets: bool) -> io::Result<()> {
    let option = linger {
        l_onoff: resets.into(),
        l_linger: 0,
    };
    Ok(setsockopt(connection, sockopt::Linger, &option)?)
}

#[cfg(test)]
mod tests;
