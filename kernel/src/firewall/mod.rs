//! Packet filters: nf_tables for both data paths, and iptables-legacy for IPVS on kernels without nf_tables.
//!
//! `mesh::rules` has the rules, and this module writes them. A [`TableWriter`] serves any of netd's tables in nf_tables.
//! For IPVS, a [`Firewall`] holds the [`Rules`] of one namespace, and [`Firewall::open`] chooses its backend by probing
//! the kernel. Every backend reads first and writes only differences.
//!
//! nf_tables changes table `inet netd` in one transaction. iptables changes the chains `NETD-*` with one run of
//! `iptables-legacy-restore --noflush` per family. That is atomic only per table, so filters come before NAT, and
//! outdated allow lists are removed after it.
//!
//! Other programs' rules stay, but netd adds accepting rules to chains that would drop its traffic
//! ([`foreign_chains`]). A [`Firewall`] refuses a foreign table or chain that has one of netd's names.
//! [`Firewall::changed`] detects foreign changes to netd's rules, and the next [`Firewall::apply`] repairs
//! them.

pub mod dns_port;
pub(crate) mod ebpf_table;
mod error;
pub mod foreign_chains;
mod iptables;
mod nat_bypass;
mod nft;
mod seen_sources;
#[cfg(test)]
mod tests;
mod watch;

use std::os::fd::BorrowedFd;

use mesh::rules::{Rules, nft::build_table};
use model::problem::Problem;

use self::watch::FirewallWatch;
pub use self::{
    error::FirewallError,
    nat_bypass::NatBypass,
    nft::{OwnTable, TableState, TableWriter},
    seen_sources::SeenSources,
    watch::{ChangedRules, NftEvents},
};
use crate::netns::{self, Netns};

/// The backend that holds a [`Firewall`]'s rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirewallKind {
    /// nf_tables, over netlink.
    Nftables,
    /// iptables-legacy, by its own programs.
    Iptables,
}

impl std::fmt::Display for FirewallKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            FirewallKind::Nftables => "nf_tables",
            FirewallKind::Iptables => "iptables-legacy",
        })
    }
}

/// The rules of one namespace.
pub struct Firewall {
    netns: Netns,
    backend: FirewallBackend,
    /// Why nf_tables was ruled out.
    missing_feature: Option<FirewallError>,
}

enum FirewallBackend {
    /// The watch starts before the first read.
    Nft(TableWriter, FirewallWatch),
    Iptables(iptables::Iptables),
}

impl Firewall {
    /// Chooses the backend by the kernel's features. Writes nothing.
    pub fn open(netns: &Netns) -> Result<Self, FirewallError> {
        let missing_feature = netns::run_in(netns, nft::probe::lacks)??;
        let kind = if missing_feature.is_none() {
            FirewallKind::Nftables
        } else {
            FirewallKind::Iptables
        };
        let opened = Self::open_as(netns, kind)?;
        Ok(Firewall {
            missing_feature,
            ..opened
        })
    }

    /// Opens the firewall of `netns` with the given backend, without probing.
    pub fn open_as(netns: &Netns, kind: FirewallKind) -> Result<Self, FirewallError> {
        Ok(Firewall {
            netns: netns.try_clone()?,
            backend: match kind {
                FirewallKind::Nftables => {
                    let (watch, nft) =
                        netns::run_in(netns, || (FirewallWatch::events(), TableWriter::open_exclusive()))?;
                    FirewallBackend::Nft(nft?, watch?)
                }
                FirewallKind::Iptables => FirewallBackend::Iptables(iptables::Iptables::default()),
            },
            missing_feature: None,
        })
    }

    pub fn kind(&self) -> FirewallKind {
        match self.backend {
            FirewallBackend::Nft(..) => FirewallKind::Nftables,
            FirewallBackend::Iptables(_) => FirewallKind::Iptables,
        }
    }

    /// The missing feature that ruled out nf_tables, if any.
    pub fn why_not_nftables(&self) -> Option<&FirewallError> {
        self.missing_feature.as_ref()
    }

    /// Whether rules can match SCTP ports. One unsupported rule would fail the whole ruleset.
    pub fn matches_sctp(&self) -> Result<bool, FirewallError> {
        match self.backend {
            FirewallBackend::Nft(..) => Ok(true),
            FirewallBackend::Iptables(_) => netns::run_in(&self.netns, iptables::matches_sctp)?,
        }
    }

    /// Describes the optional rules that the last write left out because the kernel lacks their module.
    pub fn omissions(&self) -> Vec<Problem> {
        match &self.backend {
            FirewallBackend::Nft(..) => Vec::new(),
            FirewallBackend::Iptables(iptables) => iptables.omissions.clone(),
        }
    }

    /// Whether the last write left out the rules for WireGuard's packets, because iptables lacks `xt_length`.
    pub fn has_omitted_wireguard_rules(&self) -> bool {
        match &self.backend {
            FirewallBackend::Nft(..) => false,
            FirewallBackend::Iptables(iptables) => iptables.has_omitted_wireguard_rules,
        }
    }

    /// Makes netd's rules equal to `rules`. Returns whether it wrote anything.
    pub fn apply(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(nft, _) => nft.apply(build_table(rules)),
            FirewallBackend::Iptables(iptables) => netns::run_in(&self.netns, || iptables.apply(rules))?,
        }
    }

    /// Like [`Firewall::apply`], but iptables trusts the rules that it last wrote, unless a table's size has changed.
    pub fn update(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(..) => self.apply(rules),
            FirewallBackend::Iptables(iptables) => netns::run_in(&self.netns, || iptables.update(rules))?,
        }
    }

    /// Removes all of netd's rules. Returns whether there were any.
    pub fn remove(&mut self) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(nft, _) => nft.remove(),
            FirewallBackend::Iptables(iptables) => netns::run_in(&self.netns, || iptables.remove())?,
        }
    }

    /// Removes netd's rules from the backend that is not in use. Returns whether there were any. Runs the iptables
    /// programs only if iptables has tables.
    pub fn remove_other(&mut self) -> Result<bool, FirewallError> {
        let other = match self.backend {
            FirewallBackend::Nft(..) => netns::run_in(&self.netns, iptables::Iptables::remove_if_used)?,
            FirewallBackend::Iptables(_) => netns::run_in(&self.netns, || TableWriter::open_exclusive()?.remove())?,
        };
        match other {
            Err(FirewallError::Missing { .. }) => Ok(false),
            other => other,
        }
    }

    /// Whether any of netd's rules exist, correct or not.
    pub fn has_rules(&mut self) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(nft, _) => nft.exists(),
            FirewallBackend::Iptables(iptables) => netns::run_in(&self.netns, || iptables.has_rules())?,
        }
    }

    /// Whether netd's rules exist, and no other program has flushed or disabled a part of them. They may differ from
    /// `rules`, which only says which chains of iptables to expect.
    pub fn has_intact_rules(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(nft, _) => nft.is_intact(),
            FirewallBackend::Iptables(iptables) => netns::run_in(&self.netns, || iptables.has_intact_rules(rules))?,
        }
    }

    /// Whether netd's rules exist, and [`Firewall::apply`] would change them. Writes nothing.
    pub fn has_other_rules_than(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(nft, _) => Ok(matches!(
                nft.compare(&build_table(rules))?,
                TableState::Damaged | TableState::Different
            )),
            FirewallBackend::Iptables(iptables) => netns::run_in(&self.netns, || iptables.has_other_rules_than(rules))?,
        }
    }

    /// Whether netd's rules may have changed since the last call. Misses nothing after the read in the last
    /// [`Firewall::apply`], but may report netd's own writes. Does not block; any thread may call it.
    pub fn changed(&mut self) -> Result<bool, FirewallError> {
        match &mut self.backend {
            FirewallBackend::Nft(_, watch) => watch.changed(),
            FirewallBackend::Iptables(iptables) => iptables.changed(),
        }
    }

    /// A descriptor that becomes readable on a possible change. With `None`, poll every few hundred milliseconds.
    pub fn readable(&self) -> Option<BorrowedFd<'_>> {
        match &self.backend {
            FirewallBackend::Nft(_, watch) => watch.readable(),
            FirewallBackend::Iptables(_) => None,
        }
    }
}
