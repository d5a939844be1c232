//! The bounded queue of Raft messages for one manager. It drops messages instead of blocking the Raft thread, which is
//! safe because Raft tolerates loss.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use netd_raft::peer::Message;

use crate::store::estimate_size;

/// Maximum number of queued messages. Further ones are dropped.
const MAX_MESSAGES: usize = 4096;
/// Maximum bytes of queued entries.
const MAX_BYTES: usize = 16 << 20;
/// Older messages are dropped, because Raft has superseded them by then.
pub(super) const STALE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Queue {
    messages: VecDeque<(Instant, Message)>,
    octets: usize,
    /// The newest snapshot, at most one.
    pub(super) snapshot: Option<Message>,
}

/// Says that messages were dropped. The caller must report that to Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Dropped {
    /// Whether a snapshot was dropped.
    pub(super) snapshot: bool,
}

impl Queue {
    /// Total queued bytes.
    pub(super) fn octets(&self) -> usize {
        self.octets
    }

    /// Queues a message. Returns `Some` if one was dropped.
    pub(super) fn push(&mut self, message: Message, now: Instant) -> Option<Dropped> {
        if message.snapshot.is_some() {
            let before = self.snapshot.replace(message);
            return before.map(|_| Dropped { snapshot: true });
        }

        let len = estimate_size(&message);
        if self.messages.len() >= MAX_MESSAGES || self.octets + len > MAX_BYTES {
            return Some(Dropped { snapshot: false });
        }
        self.octets += len;
        self.messages.push_back((now, message));
        None
    }

    /// The next message that is still worth sending.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Message> {
        while let Some((queued_at, message)) = self.messages.pop_front() {
            self.octets = self.octets.saturating_sub(estimate_size(&message));
            if now.saturating_duration_since(queued_at) < STALE {
                return Some(message);
            }
        }
        None
    }

    /// Clears the queue after a connection failure. Keeps fresh messages without entries, such as votes, because a
    /// candidate does not ask twice.
    pub(super) fn clear_after_failure(&mut self, now: Instant) -> Option<Dropped> {
        let before = self.messages.len();
        let fresh = |queued_at: &Instant| now.saturating_duration_since(*queued_at) < STALE;
        self.messages
            .retain(|(queued_at, message)| fresh(queued_at) && message.entries.is_empty());
        self.octets = self.messages.iter().map(|(_, message)| estimate_size(message)).sum();

        let snapshot = self.snapshot.take().is_some();
        (self.messages.len() < before || snapshot).then_some(Dropped { snapshot })
    }
}
