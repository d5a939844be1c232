//! Keeps other programs' packet filters from dropping netd's traffic.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use kernel::firewall::{
    FirewallError,
    foreign_chains::{self, RequiredTraffic},
};

/// Resync interval, for changes that raise no event.
const IDLE: Duration = Duration::from_secs(10);
/// Poll interval if other programs use iptables-legacy, which has no events.
const LEGACY: Duration = Duration::from_millis(500);

/// Maintains accept rules in other programs' chains.
#[derive(Default)]
pub(crate) struct ForeignChains {
    /// A chain has changed since the last check.
    changed: Arc<AtomicBool>,
    /// The input and time of the last check.
    last: Option<(RequiredTraffic, Instant)>,
    legacy: bool,
    /// Chains that still block our traffic.
    obstacles: Vec<String>,
}

impl ForeignChains {
    /// The flag to set when a chain changes.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        self.changed.clone()
    }

    /// Whether [`Self::look`] must be called periodically.
    pub(crate) fn polls(&self) -> bool {
        self.legacy
    }

    /// Updates the chains if a check is due. Returns the number of writes.
    pub(crate) fn keep(&mut self, ways: RequiredTraffic) -> Result<u64, FirewallError> {
        let changed = self.changed.swap(false, Ordering::AcqRel);
        let rest = if self.legacy { LEGACY } else { IDLE };
        match &self.last {
            Some((last, at)) if !changed && *last == ways && at.elapsed() < rest => return Ok(0),
            _ => {}
        }
        self.last = None;
        let (writes, obstacles) = foreign_chains::keep(&ways)?;
        self.obstacles = obstacles.iter().map(ToString::to_string).collect();
        self.legacy = foreign_chains::is_legacy_used();
        self.last = Some((ways, Instant::now()));
        Ok(writes)
    }

    /// Repeats `keep` with its last input. Returns whether a pass is needed, because that failed or the blocking chains
    /// changed.
    pub(crate) fn look(&mut self) -> bool {
        let Some((ways, _)) = self.last.clone() else {
            return true;
        };
        let before = self.obstacles.clone();
        self.keep(ways).is_err() || self.obstacles != before
    }

    /// Chains that still block our traffic, for the status.
    pub(crate) fn obstacles(&self) -> &[String] {
        &self.obstacles
    }

    /// Removes our rules from other programs' chains.
    pub(crate) fn leave(&mut self) -> Result<(), FirewallError> {
        self.last = None;
        foreign_chains::keep(&RequiredTraffic::default()).map(drop)
    }
}
