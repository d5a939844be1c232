//! Tells a node that is cut off from one whose peers have died: the latter still hears other machines.

use std::time::Duration;

/// After so long without a packet, the node asks its neighbours. Also the pause between rounds on a silent link.
const QUIET: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(250);
/// Unanswered rounds that make a link silent. Counting rounds keeps a stall of this node from looking like silence.
const ROUNDS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct LinkWatch {
    next_round: Duration,
    unanswered: u32,
}

impl LinkWatch {
    pub(super) fn handle_packet(&mut self, now: Duration) {
        self.next_round = now + QUIET;
        self.unanswered = 0;
    }

    /// Forgets that the link was heard, so that the next round is due.
    pub(super) fn doubt(&mut self) {
        self.next_round = Duration::ZERO;
    }

    /// If a round is due, returns the number of unanswered ones before it.
    pub(super) fn poll_round(&mut self, now: Duration) -> Option<u32> {
        if now < self.next_round {
            return None;
        }
        let before = self.unanswered;
        self.unanswered = before.saturating_add(1);
        self.next_round = now + if self.is_silent() { QUIET } else { RETRY };
        Some(before)
    }

    pub(super) fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    pub(super) fn is_silent(&self) -> bool {
        self.unanswered > ROUNDS
    }
}
