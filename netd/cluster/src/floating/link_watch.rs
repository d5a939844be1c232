//! Detects that this node is cut off from the link of a floating address.
//!
//! Silent peers alone do not show that, since they may have died. So when the link is quiet, the election sends
//! *rounds* of ARP or neighbour queries to the router and other machines. Any packet proves that the link works.

use std::time::Duration;

/// After so long without a packet, the node asks its neighbours. Also the pause between rounds on a silent link.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before an unanswered round is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Unanswered rounds that make a link silent. Counting rounds keeps a stall of this node from looking like silence.
const MAX_UNANSWERED_ROUNDS: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct LinkWatch {
    next_round: Duration,
    unanswered: u32,
}

impl LinkWatch {
    /// Records that a packet from another machine has arrived.
    pub(super) fn handle_packet(&mut self, now: Duration) {
        self.next_round = now + QUIET_INTERVAL;
        self.unanswered = 0;
    }

    /// Makes the next round due at once, however recently the link was heard.
    pub(super) fn recheck_now(&mut self) {
        self.next_round = Duration::ZERO;
    }

    /// If a round is due, returns the number of unanswered ones before it.
    pub(super) fn poll_round(&mut self, now: Duration) -> Option<u32> {
        if now < self.next_round {
            return None;
        }

        let before = self.unanswered;
        self.unanswered = before.saturating_add(1);
        self.next_round = now
            + if self.is_silent() {
                QUIET_INTERVAL
            } else {
                RETRY_INTERVAL
            };
        Some(before)
    }

    /// Whether a packet has arrived since the last round.
    pub(super) fn is_answered(&self) -> bool {
        self.unanswered == 0
    }

    /// Whether so many rounds went unanswered that this node counts as cut off.
    pub(super) fn is_silent(&self) -> bool {
        self.unanswered > MAX_UNANSWERED_ROUNDS
    }
}
