//! The body of a request that is too large for memory.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use hyper::body::{Body, Bytes, Frame};
use tokio::io::{AsyncRead, DuplexStream, ReadBuf};

pub(super) struct PipedBody {
    pipe: DuplexStream,
    buffer: Vec<u8>,
}

impl PipedBody {
    pub(super) fn new(pipe: DuplexStream) -> PipedBody {
        PipedBody {
            pipe,
            buffer: vec![0; 128 << 10],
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
        let piece = Bytes::copy_from_slice(buffer.filled());
        Poll::Ready((!piece.is_empty()).then(|| Ok(Frame::data(piece))))
    }
}
