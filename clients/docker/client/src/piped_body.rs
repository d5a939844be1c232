//! The body of a request that is too large for memory.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use hyper::body::{Body, Bytes, Frame};
use tokio::io::{AsyncRead, DuplexStream, ReadBuf};

const CHUNK_BYTES: usize = 128 << 10;

/// Streams whatever is written to the other end of a pipe, until that end is closed.
pub(crate) struct PipedBody {
    pipe: DuplexStream,
    buffer: Vec<u8>,
}

impl PipedBody {
    pub(crate) fn new(pipe: DuplexStream) -> PipedBody {
        PipedBody {
            pipe,
            buffer: vec![0; CHUNK_BYTES],
        }
    }
}

impl Body for PipedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let PipedBody { pipe, buffer } = self.get_mut();
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(pipe).poll_read(cx, &mut buffer))?;

        if buffer.filled().is_empty() {
            return Poll::Ready(None);
        }
        Poll::Ready(Some(Ok(Frame::data(Bytes::copy_from_slice(buffer.filled())))))
    }
}
