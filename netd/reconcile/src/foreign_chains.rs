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
    /// With eBPF, the devices on which clients arrive.
    client_devices: BTreeSet<String>,
    port_guards: Vec<PortGuard>,
    /// The ports that the chains concern. It is `None` if every client passes the chains anyway.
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
        self.legacy_in_use || self.finds_concerned_ports()
    }

    /// Chooses whether a check finds [`Self::concerned`].
    pub(crate) fn set_finds_concerned_ports(&mut self, is_needed: bool) {
        if is_needed != self.finds_concerned_ports() {
            // Until the chains have been read, they may concern any port.
            self.concerned = is_needed.then(ConcernedPorts::all);
            self.port_guards.clear();
            self.last_sync.clear();
        }
    }

    pub(crate) fn finds_concerned_ports(&self) -> bool {
        self.concerned.is_some()
    }

    pub(crate) fn concerned(&self) -> ConcernedPorts {
        self.concerned.clone().unwrap_or_default()
    }

    /// Names the devices on which the eBPF programs take the packets of clients.
    pub(crate) fn set_client_devices(&mut self, devices: &BTreeSet<String>) {
        if self.client_devices != *devices {
            self.client_devices.clone_from(devices);
            self.last_sync.clear();
        }
    }

    /// The clients that the chains refuse on those devices.
    pub(crate) fn port_guards(&self) -> &[PortGuard] {
        &self.port_guards
    }

    /// Updates the chains if a check is due. Returns the number of writes.
    pub(crate) fn sync(&mut self, required: RequiredTraffic) -> Result<u64, FirewallError> {
        let changed = self.changed.swap(false, Ordering::AcqRel);
        let interval = if self.legacy_in_use || (self.finds_concerned_ports() && foreign_chains::is_legacy_used()) {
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
            *concerned = foreign_chains::find_concerned_ports(&self.client_devices)?;
        }
        if !self.client_devices.is_empty() {
            // A rule may be meant for a port that it does not match, which earns a warning.
            self.port_guards = foreign_chains::port_guards(&self.client_devices)?;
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
        let port_guards = self.port_guards.clone();
        let concerned = self.concerned.clone();
        self.sync(required).is_err()
            || self.obstacles != obstacles
            || self.port_guards != port_guards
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
