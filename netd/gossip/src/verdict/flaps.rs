//! Detects a flapping path to a peer: it fails again and again, each time too briefly to count as broken.
//!
//! An *outage* is a run of lost probes. The judge starts counting at a peer's first loss, and discards the count
//! once the path has been stable for a while.

use std::time::Duration;

/// The number of outages from which a path counts as flapping.
const FLAPPING_THRESHOLD: u32 = 3;
/// The time without a loss after which a path's outages are forgotten.
const STABLE_PERIOD: Duration = Duration::from_secs(15);

/// The recent outages of the path to one peer.
#[derive(Debug, Default)]
pub(super) struct Flaps {
    outages: u32,
    /// The start of the last outage.
    outage_began_at: Duration,
    last_loss_at: Duration,
    is_in_outage: bool,
}

impl Flaps {
    pub(super) fn handle_loss(&mut self, now: Duration) {
        if !self.is_in_outage {
            self.outages = self.outages.saturating_add(1);
            self.outage_began_at = now;
        }
        self.is_in_outage = true;
        self.last_loss_at = now;
    }

    pub(super) fn handle_answer(&mut self) {
        self.is_in_outage = false;
    }

    pub(super) fn is_stable(&self, now: Duration) -> bool {
        now > self.last_loss_at + STABLE_PERIOD
    }

    /// Whether this is one long outage, which further probes would not tell more about.
    pub(super) fn is_long_outage(&self) -> bool {
        self.is_in_outage && self.last_loss_at > self.outage_began_at + STABLE_PERIOD / 2
    }

    pub(super) fn is_flapping(&self) -> bool {
        self.outages >= FLAPPING_THRESHOLD
    }

    pub(super) fn describe(&self) -> String {
        format!("outages in quick succession: {}", self.outages)
    }
}
