//! Keeps other programs' packet filters from dropping netd's traffic.
//!
//! A packet must pass every chain on its hook, so an accept rule in netd's own table cannot override a drop by the
//! host's firewall. `kernel` adds accept rules to those foreign chains, and this module decides when to check them.
//! Each check also finds the administrator's rules that concern published ports.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use kernel::{
    Extent,
    firewall::{
        FirewallError,
        foreign_chains::{self, Obstacle, RequiredTraffic},
    },
};

use mesh::filtered_ports::ConcernedPorts;
use model::{api::PortGuard, problem::Problem};

use crate::kernel_cache::KernelCache;

/// Resync interval, for changes that raise no event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Poll interval if other programs use iptables-legacy, which has no events.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Maintains accept rules in other programs' chains.
#[derive(Default)]
pub(crate) struct ForeignChains {
    /// A chain has changed since the last check.
    changed: Arc<AtomicBool>,
    /// The input and time of the last check.
    last_sync: KernelCache<(RequiredTraffic, Instant)>,
    legacy_in_use: bool,
    /// Chains that still block our traffic.
    obstacles: Vec<Problem>,
    /// The devices on which published ports bypass the chains.
    bypassing: BTreeSet<String>,
    bypassed: Vec<PortGuard>,
    /// The ports that the chains concern. It is `None` unless they must hold, under `protection=strict`.
    concerned: Option<ConcernedPorts>,
}

impl ForeignChains {
    /// The flag to set when a chain changes.
    pub(crate) fn changed_flag(&self) -> Arc<AtomicBool> {
        self.changed.clone()
    }

    /// Whether [`Self::recheck`] must be called periodically.
    pub(crate) fn needs_polling(&self) -> bool {
        // No event announces the first rule in iptables-legacy either.
        self.legacy_in_use || self.is_strict()
    }

    /// Chooses whether the chains must hold, so that a check finds [`Self::concerned`].
    pub(crate) fn set_strict(&mut self, is_strict: bool) {
        if is_strict != self.is_strict() {
            // Until the chains have been read, they may concern any port.
            self.concerned = is_strict.then(ConcernedPorts::all);
            self.bypassed.clear();
            self.last_sync.clear();
        }
    }

    pub(crate) fn is_strict(&self) -> bool {
        self.concerned.is_some()
    }

    pub(crate) fn concerned(&self) -> ConcernedPorts {
        self.concerned.clone().unwrap_or_default()
    }

    /// Names the devices on which published ports bypass the chains.
    pub(crate) fn set_bypassing(&mut self, devices: &BTreeSet<String>) {
        if self.bypassing != *devices {
            self.bypassing.clone_from(devices);
            self.last_sync.clear();
        }
    }

    /// The effect that the chains would have on those ports.
    pub(crate) fn bypassed(&self) -> &[PortGuard] {
        &self.bypassed
    }

    /// Updates the chains if a check is due. Returns the number of writes.
    pub(crate) fn sync(&mut self, required: RequiredTraffic) -> Result<u64, FirewallError> {
        let changed = self.changed.swap(false, Ordering::AcqRel);
        let interval = if self.legacy_in_use || (self.is_strict() && foreign_chains::is_legacy_used()) {
            LEGACY_POLL_INTERVAL
        } else {
            RESYNC_INTERVAL
        };
        let is_fresh = self
            .last_sync
            .applied()
            .is_some_and(|(last, synced_at)| *last == required && synced_at.elapsed() < interval);
        if is_fresh && !changed {
            return Ok(0);
        }

        // After a failure below, the next call tries again.
        self.last_sync.clear();
        if let Some(concerned) = &mut self.concerned {
            *concerned = foreign_chains::find_concerned_ports(&self.bypassing)?;
        }
        if !self.bypassing.is_empty() {
            // Rules that are applied are reported too, since one may be meant for a port that it does not match.
            self.bypassed = foreign_chains::port_guards(&self.bypassing)?;
            for guard in &mut self.bypassed {
                guard.is_applied = self.concerned.is_some();
            }
        }
        let (writes, obstacles) = foreign_chains::ensure_accept_rules(&required)?;
        self.obstacles = obstacles.iter().map(Obstacle::to_problem).collect();
        self.legacy_in_use = foreign_chains::is_legacy_used();
        self.last_sync.store((required, Instant::now()), Extent::All);
        Ok(writes)
    }

    /// Repeats `sync` with its last input. Returns whether a pass is needed, because that failed or the blocking chains
    /// changed.
    pub(crate) fn recheck(&mut self) -> bool {
        let Some((required, _)) = self.last_sync.applied().cloned() else {
            return true;
        };
        let obstacles = self.obstacles.clone();
        let bypassed = self.bypassed.clone();
        let concerned = self.concerned.clone();
        self.sync(required).is_err()
            || self.obstacles != obstacles
            || self.bypassed != bypassed
            || self.concerned != concerned
    }

    /// Chains that still block our traffic, for the status.
    pub(crate) fn obstacles(&self) -> &[Problem] {
        &self.obstacles
    }

    /// Removes our rules from other programs' chains.
    pub(crate) fn remove_rules(&mut self) -> Result<(), FirewallError> {
        self.last_sync.clear();
        foreign_chains::ensure_accept_rules(&RequiredTraffic::default()).map(drop)
    }
}
