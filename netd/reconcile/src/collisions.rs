//! Warns of outside machines whose addresses lie in a network's subnet (docs/design/host-traffic.md).
//!
//! The host's packet filter records the sources of their packets. That record changes no forwarding.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use cluster::outside_peers;
use kernel::firewall::{FirewallKind, SeenSources};
use model::{Intent, error::chain};
use overlay::names::HOST_PREFIX;

/// Minimum interval between the reads of passes, so that a burst of them shares one.
pub(crate) const READ_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Collisions {
    reader: SeenSources,
    read_at: Option<Instant>,
    sources: BTreeSet<IpAddr>,
    /// Those of the `sources` that may be tasks of release 0.4. They stay excused beyond the end of the upgrade.
    excused: BTreeSet<IpAddr>,
    /// Why the last read failed.
    failure: Option<String>,
    /// The result of the last [`Self::refresh`].
    pub(crate) warnings: Vec<String>,
}

impl Collisions {
    /// Updates the warnings. Reads the kernel unless the last read is younger than `max_age`.
    pub(crate) fn refresh(&mut self, intent: &Intent, firewall: FirewallKind, max_age: Duration) {
        if self.read_at.is_none_or(|at| at.elapsed() >= max_age) {
            self.read_at = Some(Instant::now());
            self.failure = None;
            match self.reader.read(firewall) {
                Ok(sources) => self.sources = sources,
                Err(e) => self.failure = Some(format!("cannot look for colliding addresses: {}", chain(&e))),
            }
        }

        let sources = self.sources.iter().copied();
        self.excused = sources
            .filter(|source| self.excused.contains(source) || outside_peers::may_be_older_task(intent, *source))
            .collect();
        self.warnings = outside_peers::describe_collisions(intent, &(&self.sources - &self.excused));
        self.warnings.extend(self.failure.clone());
    }
}

/// Warns of the host's own `devices` that the rules of the IPVS data path take for veths into networks.
pub(crate) fn reserved_device_names(devices: &BTreeSet<String>) -> impl Iterator<Item = String> {
    devices.iter().filter(|name| name.starts_with(HOST_PREFIX)).map(|name| {
        let message =
            format!("netd's rules take this host's device {name} for one of netd's, and drop what is forwarded to it");
        model::hint::inline(
            &message,
            &format!("give it a name that does not begin with {HOST_PREFIX}"),
        )
    })
}
