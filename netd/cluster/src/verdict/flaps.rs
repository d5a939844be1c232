//! Finds a path that fails again and again, each time too briefly to count as broken.

use std::time::Duration;

/// A path flaps from this outage on.
const OUTAGES: u32 = 3;
/// Its outages are forgotten after so long without a loss.
const CALM: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Flaps {
    outages: u32,
    /// The start of the last outage.
    began_at: Duration,
    lost_at: Duration,
    is_out: bool,
}

impl Flaps {
    pub(super) fn handle_loss(&mut self, now: Duration) {
        if !self.is_out {
            self.outages = self.outages.saturating_add(1);
            self.began_at = now;
        }
        (self.is_out, self.lost_at) = (true, now);
    }

    pub(super) fn handle_answer(&mut self) {
        self.is_out = false;
    }

    pub(super) fn is_calm(&self, now: Duration) -> bool {
        now > self.lost_at + CALM
    }

    /// Whether this is one long outage, which further probes would not tell more about.
    pub(super) fn is_lasting(&self) -> bool {
        self.is_out && self.lost_at > self.began_at + CALM / 2
    }

    pub(super) fn is_flapping(&self) -> bool {
        self.outages >= OUTAGES
    }

    pub(super) fn describe(&self) -> String {
        format!("outages in quick succession: {}", self.outages)
    }
}
