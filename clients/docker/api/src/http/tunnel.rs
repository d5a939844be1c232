//! Tunnels an HTTP connection through one of netd's *streams*, the byte connections between nodes.
//!
//! On a stream, a client that is gone looks like one that has only stopped writing. The logs of a silent container
//! would stay open forever. So the client's bytes travel in frames: a length of 16 bits, then data. An empty frame is
//! a half-close, and the end of the stream is a hangup. The server's bytes need no frames.

use std::{future::pending, io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, split},
    net::UnixStream,
};

use crate::http::{
    body::{BUFFER_BYTES, Io},
    hangup::Hangup,
    request::Request,
    response::Answer,
    server::{LINGER, copy, serve_connection},
};

/// The size of a frame's length field.
const HEADER_BYTES: usize = size_of::<u16>();

/// Starts the client's side of a tunnel, and returns the socket to send requests on. Dropping that closes `stream`.
pub fn connect(stream: impl Io) -> io::Result<UnixStream> {
    let (client, mut inner) = UnixStream::pair()?;
    let hangup = Hangup::of(&inner)?;
    tokio::spawn(async move {
        let (from_client, to_client) = inner.split();
        let (from_server, to_server) = split(stream);
        let _ = tokio::join!(
            hangup.cancel_after(LINGER, write_frames(from_client, to_server)),
            hangup.cancel_after(
                Duration::ZERO,
                copy(BufReader::with_capacity(BUFFER_BYTES, from_server), to_client)
            ),
        );
    });
    Ok(client)
}

/// Serves the requests of a client that used [`connect`].
pub async fn serve<F>(stream: impl Io, handler: impl Fn(Request) -> F) -> io::Result<()>
where
    F: Future<Output = Answer>,
{
    let (server, mut inner) = UnixStream::pair()?;
    // When the relay ends it drops `inner`, which the server sees as the client's hangup.
    let relay = async move {
        let (from_server, to_server) = inner.split();
        let (from_client, to_client) = split(stream);
        let answers = async {
            copy(BufReader::with_capacity(BUFFER_BYTES, from_server), to_client).await?;
            // The client may go on sending after the server's output has ended.
            pending::<io::Result<()>>().await
        };
        tokio::select! {
            _ = read_frames(from_client, to_server) => {}
            _ = answers => {}
        }
    };

    let (result, ()) = tokio::join!(serve_connection(server, handler), relay);
    result
}

/// Sends the bytes of `from` as frames, and an empty frame at their end.
async fn write_frames(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut frame = vec![0; BUFFER_BYTES];
    loop {
        let length = from.read(&mut frame[HEADER_BYTES..]).await?;
        let header = u16::try_from(length).map_err(io::Error::other)?.to_be_bytes();
        frame[..HEADER_BYTES].copy_from_slice(&header);
        to.write_all(&frame[..HEADER_BYTES + length]).await?;
        if length == 0 {
            return Ok(());
        }
    }
}

/// Unpacks frames into `to` until the stream ends.
async fn read_frames(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let mut data = vec![0; from.read_u16().await?.into()];
        from.read_exact(&mut data).await?;
        // Write errors are ignored: the server may have closed, and its last bytes must still reach the client.
        let _ = if data.is_empty() {
            to.shutdown().await
        } else {
            to.write_all(&data).await
        };
    }
}
