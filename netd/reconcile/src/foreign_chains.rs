//! Other programs' packet filters: what passes here has to pass them too.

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

/// Changes that nothing tells of are found after this time at the latest.
const IDLE: Duration = Duration::from_secs(10);
/// The same where others use iptables-legacy, which tells of no change.
const LEGACY: Duration = Duration::from_millis(500);

/// Keeps ways through other programs' chains.
#[derive(Default)]
pub(crate) struct ForeignChains {
    /// Somebody has changed a chain since the last look.
    changed: Arc<AtomicBool>,
    /// What the last look was for, and when it was.
    last: Option<(RequiredTraffic, Instant)>,
    legacy: bool,
    /// Chains where there is no way.
    obstacles: Vec<String>,
}

impl ForeignChains {
    /// To be raised when somebody has changed a chain.
    pub(crate) fn flag(&self) -> Arc<AtomicBool> {
        self.changed.clone()
    }

    /// Whether they are to be asked for every now and then ([`Self::look`]).
    pub(crate) fn polls(&self) -> bool {
        self.legacy
    }

    /// Looks at the chains if there is a reason to; the number of writes.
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

    /// The same for what was asked for last; whether other chains are in the way now.
    pub(crate) fn look(&mut self) -> bool {
        let Some((ways, _)) = self.last.clone() else {
            return true;
        };
        let before = self.obstacles.clone();
        self.keep(ways).is_err() || self.obstacles != before
    }

    /// What an operator has to know.
    pub(crate) fn obstacles(&self) -> &[String] {
        &self.obstacles
    }

    /// Leaves nothing of ours in others' chains.
    pub(crate) fn leave(&mut self) -> Result<(), FirewallError> {
        self.last = None;
        foreign_chains::keep(&RequiredTraffic::default()).map(drop)
    }
}
