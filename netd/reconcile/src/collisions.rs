//! Finds outside machines whose addresses lie in a network's subnet (`netd/cluster/src/outside_peers.rs`).
//!
//! The host's packet filter records the sources of their packets. That record changes no forwarding.
//!
//! With eBPF, `from_netdev` would drop such a client of a published port before the filter sees it. So the program only
//! marks the packet, and the filter drops it. Nodes also drop those packets of their tasks that masquerading would
//! miss, such as a late reset, because another node would report them as a collision.
//!
//! A restart of netd forgets which of the addresses that are given out had a confirmed peer.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::Path,
    time::{Duration, Instant},
};

use cluster::{
    outside_peers::{self, MAX_PEERS, PeerReport},
    view,
};
use kernel::firewall::{FirewallKind, SeenSources};
use model::{
    Intent, Name, Shared,
    intent::Network,
    problem::{Cause, Explain, Problem},
};
use netd_agent::host_peers;
use overlay::names::HOST_PREFIX;

/// Minimum interval between the reads of passes, so that a burst of them shares one.
pub(crate) const READ_INTERVAL: Duration = Duration::from_secs(2);
/// How long a silent peer stays confirmed after the host has last relied on it.
const PEER_LIFETIME: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(crate) struct Collisions {
    reader: SeenSources,
    read_at: Option<Instant>,
    /// The networks at the last read.
    networks: Shared<BTreeMap<Name, Network>>,
    sources: BTreeSet<IpAddr>,
    /// Why the last read failed.
    failure: Option<Problem>,
    /// The peers of [`PeerReport::confirmed`], each with the time at which the host last relied on it.
    confirmed: BTreeMap<IpAddr, Instant>,
    /// The results of the last [`Self::refresh`].
    pub(crate) report: PeerReport,
    pub(crate) problems: Vec<Problem>,
}

impl Collisions {
    /// Updates the results. Reads the kernel unless the last read is younger than `max_age`.
    ///
    /// The host's sockets to the `released` addresses were opened to netd's services and tasks, and prove no peer.
    pub(crate) fn refresh(
        &mut self,
        intent: &Intent,
        firewall: FirewallKind,
        resolv_conf: &Path,
        released: &BTreeSet<IpAddr>,
        max_age: Duration,
    ) {
        let has_new_networks = intent.networks != self.networks;
        self.networks.clone_from(&intent.networks);
        if has_new_networks || self.read_at.is_none_or(|at| at.elapsed() >= max_age) {
            self.read_at = Some(Instant::now());
            self.failure = None;
            match self.reader.read(firewall) {
                Ok(sources) => self.sources = sources,
                Err(e) => {
                    let problem = e.explain().context("cannot look for colliding addresses");
                    self.failure = Some(problem.caused_by(Cause::Kernel));
                }
            }

            // A connection that is younger than its network appears in `sources`, so most hosts list no sockets here.
            if has_new_networks || !self.sources.is_empty() || !self.confirmed.is_empty() {
                let relied_on = host_peers::current_peers(resolv_conf).into_keys();
                self.confirm(intent, relied_on.filter(|peer| !released.contains(peer)));
            }
        }

        let report = PeerReport {
            revision: intent.revision,
            confirmed: self.confirmed.keys().copied().collect(),
            senders: self.sources.clone(),
        };
        if !report.senders.is_subset(&self.report.senders) {
            for warning in report.warnings(intent) {
                tracing::warn!("{warning}");
            }
        }

        self.problems = report.problems(intent);
        self.problems.extend(self.failure.clone());
        self.report = report;
    }

    /// Updates the confirmed peers from the addresses on which the host relies now.
    fn confirm(&mut self, intent: &Intent, relied_on: impl Iterator<Item = IpAddr>) {
        let now = Instant::now();
        for peer in relied_on {
            // A connection to an address that is given out leads to a service or task.
            let is_outside =
                view::overlay_containing(intent, peer).is_some() && !outside_peers::is_given_out(intent, peer);
            if is_outside && (self.confirmed.len() < MAX_PEERS || self.confirmed.contains_key(&peer)) {
                self.confirmed.insert(peer, now);
            }
        }
        self.confirmed
            .retain(|peer, at| now - *at < PEER_LIFETIME || self.sources.contains(peer));
    }
}

/// Warns of the host's own `devices` that the rules of the IPVS data path take for veths into networks.
pub(crate) fn reserved_device_names(devices: &BTreeSet<String>) -> impl Iterator<Item = Problem> {
    devices.iter().filter(|name| name.starts_with(HOST_PREFIX)).map(|name| {
        let message =
            format!("netd's rules take this host's device {name} for one of netd's, and drop what is forwarded to it");
        Problem::new(
            message,
            format!("give it a name that does not begin with {HOST_PREFIX}"),
        )
    })
}
