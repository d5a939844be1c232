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
        foreign_chains::{self, Obstacle, Redirect, RequiredTraffic, RuledPorts},
    },
};

use model::{
    Intent,
    api::PortGuard,
    problem::{Cause, Problem},
    row::Datapath,
};
use netd_util::shell::Word;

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
    /// Chains that still block our traffic.
    obstacles: Vec<Problem>,
    /// The devices on which clients arrive.
    client_devices: BTreeSet<String>,
    /// Whether to find `port_guards`, which only eBPF reports.
    finds_port_guards: bool,
    port_guards: Vec<PortGuard>,
    ports: RuledPorts,
    redirects: Vec<Redirect>,
    /// The NAT tables of iptables-legacy hold netd's own ports too, and are too large to read at each poll.
    redirects_read_at: Option<Instant>,
}

impl ForeignChains {
    /// The flag to set when a chain changes.
    pub(crate) fn changed_flag(&self) -> Arc<AtomicBool> {
        self.changed.clone()
    }

    pub(crate) fn ports(&self) -> &RuledPorts {
        &self.ports
    }

    /// Names the devices on which clients arrive, and the data path that takes their packets.
    pub(crate) fn set_client_devices(&mut self, devices: &BTreeSet<String>, datapath: Datapath) {
        self.finds_port_guards = datapath == Datapath::Ebpf;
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
        let interval = if foreign_chains::is_legacy_used() {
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
        self.ports = foreign_chains::find_ruled_ports(&self.client_devices)?;
        if self.finds_port_guards {
            // A rule may be meant for a port that it does not match, which earns a warning.
            self.port_guards = foreign_chains::port_guards(&self.client_devices)?;
        }
        if changed || self.redirects_read_at.is_none_or(|at| at.elapsed() >= RESYNC_INTERVAL) {
            self.redirects = foreign_chains::find_redirects();
            self.redirects_read_at = Some(Instant::now());
        }
        let (writes, obstacles) = foreign_chains::ensure_accept_rules(&required)?;
        self.obstacles = obstacles.iter().map(Obstacle::to_problem).collect();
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
        let ports = self.ports.clone();
        let redirects = self.redirects.clone();
        self.sync(required).is_err()
            || self.obstacles != obstacles
            || self.port_guards != port_guards
            || self.ports != ports
            || self.redirects != redirects
    }

    /// Chains that still block our traffic, for the status.
    pub(crate) fn obstacles(&self) -> &[Problem] {
        &self.obstacles
    }

    /// Warns of each redirect to a published port, since its clients do not reach the service.
    pub(crate) fn describe_redirects(&self, intent: &Intent) -> Vec<Problem> {
        let mut warnings = Vec::new();
        for Redirect { chain, proto, from, to } in &self.redirects {
            for (name, service) in &intent.services {
                let published = service.published();
                let is_reached = |place: &model::PortRange| place.proto == *proto && place.numbers().contains(to);
                if !published.places().any(|place| is_reached(&place)) {
                    continue;
                }

                let mut ports = published.ports.iter();
                let port = ports.find(|port| (port.proto, port.published) == (*proto, *to));
                let target = port.map_or(*to, |port| port.target);
                let from = from.map_or("PORT".to_owned(), |port| port.to_string());
                let message = format!(
                    "a rule in {chain} redirects to port {to}/{proto} of {name}, but a redirected client reaches no \
                     published port"
                );
                let remedy = format!(
                    "delete that rule, and publish the port that clients call: netctl service publish {name} {}",
                    Word(format!("{from}:{target}/{proto}"))
                );
                warnings.push(Problem::new(message, remedy).caused_by(Cause::Firewall).into_warning());
            }
        }
        warnings
    }

    /// Removes our rules from other programs' chains.
    pub(crate) fn remove_rules(&mut self) -> Result<(), FirewallError> {
        self.last_sync.clear();
        foreign_chains::ensure_accept_rules(&RequiredTraffic::default()).map(drop)
    }
}
