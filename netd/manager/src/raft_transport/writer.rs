//! The writer of the stream to one manager.
//!
//! The sender, usually the Raft thread, writes directly while the socket accepts data, which saves a thread wake-up.
//! The link task writes whatever would block.

use std::{
    io::{Error, ErrorKind, Result},
    pin::Pin,
    task::{Context, Poll, Waker, ready},
    time::Instant,
};

use tokio::io::AsyncWrite;

use super::{
    queue::Queue,
    wire::{Frame, PIECE_LEN},
};

/// Bytes to buffer before a write.
const BATCH_BYTES: usize = 256 << 10;
/// The link task sends anything larger, because encrypting it would stall the Raft thread.
const MAX_DIRECT_WRITE: usize = PIECE_LEN;

type Writer = Box<dyn AsyncWrite + Send + Unpin>;

#[derive(Default)]
pub(super) struct StreamWriter {
    /// The stream, while one is open.
    stream: Option<Writer>,
    /// Encoded frames. The bytes before `written` are already written.
    buffer: Vec<u8>,
    written: usize,
    /// The link task's waker is registered with the stream, so no one else may poll it.
    blocked: bool,
    failed: Option<Error>,
}

impl StreamWriter {
    pub(super) fn open(&mut self, stream: Writer) {
        *self = StreamWriter {
            stream: Some(stream),
            ..StreamWriter::default()
        };
    }

    /// Drops the stream and any unwritten data.
    pub(super) fn close(&mut self) {
        *self = StreamWriter::default();
    }

    /// Appends a frame to the buffer.
    pub(super) fn put(&mut self, frame: &Frame) -> Result<()> {
        frame.put(&mut self.buffer)
    }

    /// Moves queued messages to the buffer.
    pub(super) fn fill(&mut self, queue: &mut Queue, now: Instant) -> Result<()> {
        while self.buffer.len() < BATCH_BYTES
            && let Some(message) = queue.pop(now)
        {
            Frame::message(&message)?.put(&mut self.buffer)?;
        }
        Ok(())
    }

    /// Whether something waits to be written.
    pub(super) fn has_pending(&self) -> bool {
        self.blocked || self.written < self.buffer.len()
    }

    /// Takes the error of a direct write by another thread.
    pub(super) fn take_failure(&mut self) -> Option<Error> {
        self.failed.take()
    }

    /// Writes queued messages without blocking. Returns `false` if the link task must take over.
    pub(super) fn send_now(&mut self, queue: &mut Queue, now: Instant) -> bool {
        if self.stream.is_none() || self.has_pending() || self.failed.is_some() || queue.octets() > MAX_DIRECT_WRITE {
            return false;
        }

        let result = match self.fill(queue, now) {
            // No waker is needed: if the write is pending, the link task polls again with its own.
            Ok(()) => self.poll(&mut Context::from_waker(Waker::noop())),
            Err(e) => Poll::Ready(Err(e)),
        };
        match result {
            Poll::Ready(Ok(())) => true,
            Poll::Ready(Err(e)) => {
                self.failed = Some(e);
                false
            }
            Poll::Pending => false,
        }
    }

    /// Writes the buffer.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let done = self.write(cx);
        self.blocked = done.is_pending();
        done
    }

    fn write(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let Some(stream) = &mut self.stream else {
            return Poll::Ready(Err(ErrorKind::NotConnected.into()));
        };
        while let Some(rest) = self.buffer.get(self.written..).filter(|r| !r.is_empty()) {
            match ready!(Pin::new(&mut *stream).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(ErrorKind::WriteZero.into())),
                n => self.written += n,
            }
        }

        self.buffer.clear();
        self.written = 0;
        Pin::new(stream).poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use netd_raft::peer::{Message, MessageKind};
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn message(index: u64) -> Message {
        Message {
            kind: MessageKind::Heartbeat,
            from: 1,
            to: 2,
            term: 1,
            log_term: 0,
            index,
            commit: 0,
            commit_term: 0,
            entries: Vec::new(),
            snapshot: None,
            request_snapshot: 0,
            reject: false,
            reject_hint: 0,
            context: Vec::new(),
        }
    }

    #[tokio::test]
    async fn what_the_stream_does_not_take_is_left_to_the_link_whole_and_in_order() {
        // A few bytes at a time.
        let (to, mut from) = tokio::io::duplex(7);
        let (mut out, mut queue) = (StreamWriter::default(), Queue::default());
        let now = Instant::now();
        queue.push(message(0), now);
        assert!(!out.send_now(&mut queue, now), "there is no stream");
        out.open(Box::new(to));
        assert!(!out.send_now(&mut queue, now), "it does not fit");
        assert!(out.has_pending());
        queue.push(message(1), now);
        assert!(!out.send_now(&mut queue, now), "the link has the turn");
        let read = async {
            let mut got = Vec::new();
            for _ in 0..2 {
                got.push(netd_rpc::frame::read_bytes(&mut from, 4096).await.unwrap());
            }
            got
        };
        let written = async {
            out.fill(&mut queue, now).unwrap();
            poll_fn(|cx| out.poll(cx)).await.unwrap();
        };
        let (got, ()) = tokio::join!(read, written);
        assert!(!out.has_pending());
        let indices = got.iter().map(|b| match postcard::from_bytes(b).unwrap() {
            Frame::Message(m) => Message::decode(&m).unwrap().index,
            other => panic!("{other:?}"),
        });
        assert_eq!(indices.collect::<Vec<_>>(), [0, 1]);
    }

    #[tokio::test]
    async fn a_stream_that_takes_it_needs_no_link_and_a_broken_one_is_told_of() {
        let (to, mut from) = tokio::io::duplex(4096);
        let (mut out, mut queue) = (StreamWriter::default(), Queue::default());
        let now = Instant::now();
        out.open(Box::new(to));
        queue.push(message(3), now);
        assert!(out.send_now(&mut queue, now) && !out.has_pending());
        let bytes = netd_rpc::frame::read_bytes(&mut from, 4096).await.unwrap();
        assert!(matches!(postcard::from_bytes(&bytes).unwrap(), Frame::Message(_)));
        from.shutdown().await.unwrap();
        drop(from);
        queue.push(message(4), now);
        assert!(!out.send_now(&mut queue, now));
        assert!(out.take_failure().is_some());
    }
}
