//! The body of a request or a response: bytes in memory, a stream of pieces, or a hijacked connection.

use std::{io, sync::Mutex};

use bytes::{Bytes, BytesMut};
use futures_util::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use netd_util::IgnorePoison;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::http::head::{Headers, too_large};

/// The size of a connection's read buffer, and so of the largest piece.
pub(crate) const BUFFER_BYTES: usize = 32 << 10;
/// The limit for a line of [`Body::lines`].
const MAX_LINE_BYTES: usize = 4 << 20;

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

type Pieces = BoxStream<'static, io::Result<Bytes>>;

/// A message body.
///
/// The mutexes are never locked. They only make the type `Sync`, so that handlers can lend a request across an await.
pub enum Body {
    Full(Bytes),
    Stream {
        length: Option<u64>,
        pieces: Mutex<Pieces>,
    },
    /// A hijacked connection, which carries bytes in both directions.
    Raw(Mutex<Box<dyn Io>>),
}

pub(crate) fn unwrap_mutex<T>(mutex: Mutex<T>) -> T {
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
            Body::Stream { pieces, .. } => unwrap_mutex(pieces),
            Body::Raw(connection) => Box::pin(stream::try_unfold(
                unwrap_mutex(connection),
                |mut connection| async move {
                    let mut piece = BytesMut::with_capacity(BUFFER_BYTES);
                    let count = connection.read_buf(&mut piece).await?;
                    Ok((count > 0).then(|| (piece.freeze(), connection)))
                },
            )),
        }
    }

    /// Splits the body into lines, each with its line feed. The last line may lack one.
    pub fn lines(self) -> Pieces {
        let start = (self.into_stream().fuse(), BytesMut::new());
        Box::pin(stream::try_unfold(start, |(mut pieces, mut rest)| async move {
            let line = next_line(&mut pieces, &mut rest).await?;
            Ok(line.map(|line| (line, (pieces, rest))))
        }))
    }

    /// Reads the whole body into memory. Fails if it has more than `limit` bytes.
    pub async fn collect(self, limit: usize) -> io::Result<Bytes> {
        let mut pieces = self.into_stream();
        let mut collected = BytesMut::new();
        while let Some(piece) = pieces.try_next().await? {
            if collected.len() + piece.len() > limit {
                return Err(too_large(limit));
            }
            collected.extend_from_slice(&piece);
        }
        Ok(collected.freeze())
    }

    /// Replaces the framing in `headers` by this body's. Returns whether it is chunked.
    pub(crate) fn set_framing_headers(&self, headers: &mut Headers, may_chunk: bool) -> bool {
        headers.remove("Content-Length");
        headers.remove("Transfer-Encoding");
        match self {
            Body::Full(bytes) => headers.set("Content-Length", bytes.len()),
            Body::Stream {
                length: Some(length), ..
            } => headers.set("Content-Length", length),
            Body::Stream { .. } if may_chunk => headers.set("Transfer-Encoding", "chunked"),
            _ => {}
        }
        headers.get("Transfer-Encoding").is_some()
    }

    /// Writes the body, and flushes each piece. A stream that fails gets no last chunk, so its reader sees that
    /// it was cut.
    pub(crate) async fn write(self, writer: &mut (impl AsyncWrite + Unpin), chunked: bool) -> io::Result<()> {
        let mut pieces = self.into_stream();
        while let Some(mut piece) = pieces.try_next().await? {
            // An empty chunk would mark the end of the body.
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

/// Takes the next line out of `buffer`, which it refills from `pieces`. Returns `None` at the end of both.
async fn next_line(pieces: &mut stream::Fuse<Pieces>, buffer: &mut BytesMut) -> io::Result<Option<Bytes>> {
    loop {
        if let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            return Ok(Some(buffer.split_to(end + 1).freeze()));
        }
        if buffer.len() > MAX_LINE_BYTES {
            return Err(too_large(MAX_LINE_BYTES));
        }

        match pieces.try_next().await? {
            Some(piece) => buffer.extend_from_slice(&piece),
            None if buffer.is_empty() => return Ok(None),
            None => return Ok(Some(buffer.split().freeze())),
        }
    }
}
