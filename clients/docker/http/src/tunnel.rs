//! A connection inside one of netd's streams between nodes.
//!
//! On a stream, a client that is gone looks like one that has only stopped writing. The logs of a silent container
//! would stay open forever. So the client's bytes travel in frames: a length of 16 bits, then data. An empty frame is
//! a half-close, and the end of the stream is a hangup. The server's bytes need no frames.

use std::{future::pending, io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, split},
    net::UnixStream,
};

use crate::{
    body::{BUFFER, Io},
    hangup::Hangup,
    request::Request,
    response::Answer,
    server::{LINGER, copy, serve_connection},
};

/// Returns the client's end. Dropping it closes `stream`.
pub fn connect(stream: impl Io) -> io::Result<UnixStream> {
    let (client, mut inner) = UnixStream::pair()?;
    let hangup = Hangup::of(&inner)?;
    tokio::spawn(async move {
        let ((from_client, to_client), (from_server, to_server)) = (inner.split(), split(stream));
        let _ = tokio::join!(
            hangup.limit(LINGER, write_frames(from_client, to_server)),
            hangup.limit(
                Duration::ZERO,
                copy(BufReader::with_capacity(BUFFER, from_server), to_client)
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
    let carry = async move {
        let ((from_server, to_server), (from_client, to_client)) = (inner.split(), split(stream));
        let answers = async {
            copy(BufReader::with_capacity(BUFFER, from_server), to_client).await?;
            pending::<io::Result<()>>().await
        };
        tokio::select! {
            _ = read_frames(from_client, to_server) => {}
            _ = answers => {}
        }
    };
    tokio::join!(serve_connection(server, handler), carry).0
}

async fn write_frames(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut frame = vec![0; BUFFER];
    loop {
        let length = from.read(&mut frame[2..]).await?;
        frame[..2].copy_from_slice(&u16::try_from(length).map_err(io::Error::other)?.to_be_bytes());
        to.write_all(&frame[..2 + length]).await?;
        if length == 0 {
            return Ok(());
        }
    }
}

/// Runs until the stream ends.
async fn read_frames(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    loop {
        let mut data = vec![0; from.read_u16().await?.into()];
        from.read_exact(&mut data).await?;
        // The server may have closed. Its last bytes must still reach the client.
        let _ = match data.is_empty() {
            true => to.shutdown().await,
            false => to.write_all(&data).await,
        };
    }
}
