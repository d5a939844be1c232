//! The body of a request or a response.

use std::{io, sync::Mutex};

use bytes::{Bytes, BytesMut};
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use netd_util::IgnorePoison;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::head::{Headers, too_large};

/// Size of a connection's read buffer, and so of the largest piece, bytes.
pub(crate) const BUFFER: usize = 32 << 10;
/// Longest line of [`Body::lines`], bytes.
const MAX_LINE: usize = 4 << 20;

pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

type Pieces = BoxStream<'static, io::Result<Bytes>>;

/// The mutexes only make it `Sync`, so that handlers can lend a request across an await.
pub enum Body {
    Full(Bytes),
    Stream {
        length: Option<u64>,
        pieces: Mutex<Pieces>,
    },
    /// A hijacked connection, which carries bytes in both directions.
    Raw(Mutex<Box<dyn Io>>),
}

pub(crate) fn unlocked<T>(mutex: Mutex<T>) -> T {
    mutex.into_inner().ignore_poison()
}

impl Default for Body {
    fn default() -> Body {
        Body::Full(Bytes::new())
    }
}

impl Body {
    pub(crate) fn stream(length: Option<u64>, pieces: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Body {
        let pieces = Mutex::new(pieces.boxed());
        Body::Stream { length, pieces }
    }

    pub fn into_stream(self) -> Pieces {
        match self {
            Body::Full(bytes) => stream::iter([Ok(bytes)]).boxed(),
            Body::Stream { pieces, .. } => unlocked(pieces),
            Body::Raw(connection) => Box::pin(stream::try_unfold(unlocked(connection), |mut connection| async move {
                let mut piece = BytesMut::with_capacity(BUFFER);
                let count = connection.read_buf(&mut piece).await?;
                Ok((count > 0).then(|| (piece.freeze(), connection)))
            })),
        }
    }

    /// Each line keeps its line feed.
    pub fn lines(self) -> Pieces {
        let start = (self.into_stream().fuse(), BytesMut::new());
        Box::pin(stream::try_unfold(start, |(mut pieces, mut rest)| async move {
            let length = loop {
                match rest.iter().position(|byte| *byte == b'\n') {
                    Some(end) => break end + 1,
                    None if rest.len() > MAX_LINE => return Err(too_large(MAX_LINE)),
                    None => match pieces.try_next().await? {
                        Some(piece) => rest.extend_from_slice(&piece),
                        None => break rest.len(),
                    },
                }
            };
            Ok((length > 0).then(|| (rest.split_to(length).freeze(), (pieces, rest))))
        }))
    }

    pub async fn collect(self, limit: usize) -> io::Result<Bytes> {
        let (mut pieces, mut all) = (self.into_stream(), BytesMut::new());
        while let Some(piece) = pieces.try_next().await? {
            if all.len() + piece.len() > limit {
                return Err(too_large(limit));
            }
            all.extend_from_slice(&piece);
        }
        Ok(all.freeze())
    }

    /// Replaces the framing in `headers` by this body's. Returns whether it is chunked.
    pub(crate) fn announce(&self, headers: &mut Headers, may_chunk: bool) -> bool {
        headers.remove("Content-Length");
        headers.remove("Transfer-Encoding");
        match self {
            Body::Full(bytes) => headers.set("Content-Length", bytes.len()),
            Body::Stream { length: Some(n), .. } => headers.set("Content-Length", n),
            Body::Stream { .. } if may_chunk => headers.set("Transfer-Encoding", "chunked"),
            _ => {}
        }
        headers.get("Transfer-Encoding").is_some()
    }

    /// A stream that fails gets no last chunk, so its reader sees that it was cut.
    pub(crate) async fn write(self, writer: &mut (impl AsyncWrite + Unpin), chunked: bool) -> io::Result<()> {
        let mut pieces = self.into_stream();
        while let Some(mut piece) = pieces.try_next().await? {
            if chunked && !piece.is_empty() {
                piece = [format!("{:x}\r\n", piece.len()).as_bytes(), &piece, b"\r\n"]
                    .concat()
                    .into();
            }
            writer.write_all(&piece).await?;
            writer.flush().await?;
        }
        if chunked {
            writer.write_all(b"0\r\n\r\n").await?;
        }
        writer.flush().await
    }
}
