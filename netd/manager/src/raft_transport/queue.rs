//! The bounded send queue for one manager.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use netd_raft::peer::Message;

use crate::store::octets;

/// Further messages are dropped.
const MAX_MESSAGES: usize = 4096;
/// Maximum bytes of queued entries.
const MAX_OCTETS: usize = 16 << 20;
/// Older messages are dropped, because Raft has superseded them by then.
pub(super) const STALE: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Queue {
    messages: VecDeque<(Instant, Message)>,
    octets: usize,
    /// The newest snapshot, at most one.
    pub(super) snapshot: Option<Message>,
}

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
    pub(super) fn push(&mut self, m: Message, now: Instant) -> Option<Dropped> {
        if m.snapshot.is_some() {
            let before = self.snapshot.replace(m);
            return before.map(|_| Dropped { snapshot: true });
        }
        let len = octets(&m);
        if self.messages.len() >= MAX_MESSAGES || self.octets + len > MAX_OCTETS {
            return Some(Dropped { snapshot: false });
        }
        self.octets += len;
        self.messages.push_back((now, m));
        None
    }

    /// The next message that is still worth sending.
    pub(super) fn pop(&mut self, now: Instant) -> Option<Message> {
        while let Some((at, m)) = self.messages.pop_front() {
            self.octets = self.octets.saturating_sub(octets(&m));
            if now.saturating_duration_since(at) < STALE {
                return Some(m);
            }
        }
        None
    }

    /// Clears the queue after a connection failure. Keeps fresh messages without entries, such as votes, because a
    /// candidate does not ask twice.
    pub(super) fn broke(&mut self, now: Instant) -> Option<Dropped> {
        let before = self.messages.len();
        let fresh = |at: &Instant| now.saturating_duration_since(*at) < STALE;
        self.messages.retain(|(at, m)| fresh(at) && m.entries.is_empty());
        self.octets = self.messages.iter().map(|(_, m)| octets(m)).sum();
        let snapshot = self.snapshot.take().is_some();
        (self.messages.len() < before || snapshot).then_some(Dropped { snapshot })
    }
}
