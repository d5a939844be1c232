//! Fuzz target for frames from another manager.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use futures_util::FutureExt;
use netd_raft::peer::{Conf, Entry, EntryBody, Message, MessageKind, Snapshot};
use netd_rpc::frame;

use super::{
    Inbox, LogPosition, accept,
    wire::{Frame, MAX_FRAME},
};

const RECEIVER: u64 = 1;
const SENDER: u64 = 2;
const INBOX_CAPACITY: u64 = 1000;

/// Counts and drops messages. It reports a full queue after [`INBOX_CAPACITY`] of them.
#[derive(Default)]
struct DiscardingInbox(AtomicU64);

impl Inbox for DiscardingInbox {
    fn message(&self, _: Message) -> bool {
        self.0.fetch_add(1, Ordering::Relaxed) < INBOX_CAPACITY
    }
    fn unreachable(&self, _: u64) {}
    fn snapshot_sent(&self, _: u64, _: bool) {}
    fn round_trip(&self, _: u64, _: Duration) {}
    fn standing(&self) -> LogPosition {
        LogPosition::default()
    }
}

/// Handles `input` as the stream of another manager, up to the first error. No input may cause a panic.
pub fn open(mut input: &[u8]) {
    let inbox = DiscardingInbox::default();
    let mut partial_snapshot = None;
    let mut out = Vec::new();

    // All input is in memory, so a pending read means a truncated frame.
    while let Some(Ok(bytes)) = frame::read_bytes(&mut input, MAX_FRAME).now_or_never() {
        let Ok(frame) = postcard::from_bytes::<Frame>(&bytes) else {
            return;
        };
        if accept::handle_frame(RECEIVER, &inbox, frame, SENDER, &mut partial_snapshot, &mut out).is_err() {
            return;
        }
        out.clear();
    }
}

/// Returns the fuzzer's initial corpus: a valid stream, and each of its frames alone.
pub fn seeds() -> Vec<Vec<u8>> {
    let message = |kind, entries, snapshot| Message {
        kind,
        from: SENDER,
        to: RECEIVER,
        term: 3,
        log_term: 2,
        index: 7,
        commit: 6,
        commit_term: 2,
        entries,
        snapshot,
        request_snapshot: 0,
        reject: false,
        reject_hint: 0,
        context: b"read".to_vec(),
    };
    let entries = vec![Entry {
        term: 3,
        index: 8,
        body: EntryBody::Command(vec![1, 2, 3]),
    }];
    let snapshot = Snapshot {
        index: 9,
        term: 2,
        conf: Conf::single(2),
        data: Vec::new(),
    };

    let frames = [
        Frame::Ping(5).to_bytes(),
        Frame::message(&message(MessageKind::Append, entries, None)).and_then(|frame| frame.to_bytes()),
        message(MessageKind::Snapshot, Vec::new(), Some(snapshot))
            .encode()
            .map_err(std::io::Error::other)
            .and_then(|message| Frame::Snapshot { message, octets: 6 }.to_bytes()),
        Frame::Piece(vec![1, 2, 3]).to_bytes(),
        Frame::Piece(vec![4, 5, 6]).to_bytes(),
        Frame::message(&message(MessageKind::Heartbeat, Vec::new(), None)).and_then(|frame| frame.to_bytes()),
    ];

    let frames: Vec<Vec<u8>> = frames.into_iter().flatten().collect();
    let mut out = vec![frames.concat()];
    out.extend(frames);
    out
}

impl Frame {
    fn to_bytes(&self) -> std::io::Result<Vec<u8>> {
        let mut out = Vec::new();
        self.put(&mut out).map(|()| out)
    }
}
