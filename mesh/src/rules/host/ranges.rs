//! The host's packet rules for published ranges of ports: allow lists, DNAT and masquerading.
//!
//! Single ports are entries in lookup lists. Ranges are few, so each gets rules of its own.

use std::net::{IpAddr, Ipv6Addr};

use super::{Allow, HostRules, PublishedRange};
use crate::{
    Family,
    rules::{Action, Device, Hook, Match, Rules, TableName},
};

impl HostRules {
    /// Adds the rules of all ranges. Call it after all other rules of `mangle` are added, and before any SNAT rule.
    pub(super) fn publish_ranges(&self, rules: &mut Rules) {
        for range in &self.ranges {
            for destination in range.destinations() {
                self.enforce_range_allow_list(rules, range, &destination);
                for hook in [Hook::Prerouting, Hook::Output] {
                    rules.add(
                        TableName::Nat,
                        hook,
                        [destination.clone(), range.ports(), Match::Local],
                        Action::Translate(range.to),
                    );
                }
            }
            if range.masquerade {
                self.masquerade_range(rules, range);
            }
        }
    }

    /// Drops clients' packets to a range unless they come from an allowed source, or from one of the service's networks.
    fn enforce_range_allow_list(&self, rules: &mut Rules, range: &PublishedRange, destination: &Match) {
        let Allow::Only(sources) = &range.allow else { return };
        let tasks = range
            .networks
            .iter()
            .map(|vni| Match::In(Device::Named(format!("{}{vni}", self.prefix))));
        for allowed in sources.iter().copied().map(Match::From).chain(tasks) {
            rules.add(
                TableName::Mangle,
                Hook::Prerouting,
                [destination.clone(), range.ports(), allowed],
                Action::Return,
            );
        }

        rules.add(
            TableName::Mangle,
            Hook::Prerouting,
            [destination.clone(), range.ports(), Match::Request, Match::Local],
            Action::Drop,
        );
    }

    /// Replaces the client's address by the node address that it connected to, or else by the node's default one.
    ///
    /// Rules that mix IPv4 and IPv6 addresses are harmless: they are left out when the rules are rendered.
    fn masquerade_range(&self, rules: &mut Rules, range: &PublishedRange) {
        let translated = || {
            [
                Match::Out(self.network_devices()),
                Match::To(range.to.into()),
                range.ports(),
            ]
            .into_iter()
        };
        for address in &self.addresses {
            rules.add(
                TableName::Nat,
                Hook::Postrouting,
                translated().chain([Match::OriginalDestination(*address)]),
                Action::Source(*address),
            );
        }

        for own in self.default_sources() {
            // A task that IPVS leads to itself has this destination too in host mode, but the host has not translated it.
            let matches = translated().chain([Match::Translated]);
            rules.add(TableName::Nat, Hook::Postrouting, matches, Action::Source(own));
        }
    }
}

impl PublishedRange {
    fn ports(&self) -> Match {
        Match::Ports(self.transport, self.first, self.last)
    }

    /// The matches for the addresses on which the range answers. `::1` is never among them by default.
    fn destinations(&self) -> Vec<Match> {
        match (&self.on, Family::of(self.to)) {
            (None, Family::V4) => vec![Match::InFamily(Family::V4)],
            (None, Family::V6) => vec![Match::NotTo(IpAddr::from(Ipv6Addr::LOCALHOST).into())],
            (Some(on), family) => on
                .iter()
                .filter(|ip| Family::of(**ip) == family)
                .map(|ip| Match::To((*ip).into()))
                .collect(),
        }
    }
}
