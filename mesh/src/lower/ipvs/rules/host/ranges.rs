//! The host's rules for published ranges. They are few, so each has rules of its own instead of entries in lists.

use std::net::{IpAddr, Ipv6Addr};

use super::{
    super::{
        super::Family,
        rule::{Action, Device, Hook, Match, Rules, TableName},
    },
    Allow, HostRules, PublishedRange,
};

impl HostRules {
    /// Must follow all other rules of `mangle`, and precede those that change sources.
    pub(super) fn publish_ranges(&self, r: &mut Rules) {
        if self.ranges.iter().any(|range| range.allow != Allow::All) {
            r.add(TableName::Mangle, Hook::Prerouting, [Match::Known], Action::Return);
        }
        for range in &self.ranges {
            for destination in range.destinations() {
                self.guard_range(r, range, &destination);
                for hook in [Hook::Prerouting, Hook::Output] {
                    r.add(
                        TableName::Nat,
                        hook,
                        [destination.clone(), range.ports(), Match::Local],
                        Action::Translate(range.to),
                    );
                }
            }
            if range.masquerade {
                self.masquerade_range(r, range);
            }
        }
    }

    fn guard_range(&self, r: &mut Rules, range: &PublishedRange, destination: &Match) {
        let Allow::Only(sources) = &range.allow else { return };
        let tasks = range
            .networks
            .iter()
            .map(|vni| Match::In(Device::Named(format!("{}{vni}", self.prefix))));
        for allowed in sources.iter().copied().map(Match::From).chain(tasks) {
            r.add(
                TableName::Mangle,
                Hook::Prerouting,
                [destination.clone(), range.ports(), allowed],
                Action::Return,
            );
        }
        r.add(
            TableName::Mangle,
            Hook::Prerouting,
            [destination.clone(), range.ports(), Match::New, Match::Local],
            Action::Drop,
        );
    }

    /// The lowerings leave out the rules whose addresses are of two families.
    fn masquerade_range(&self, r: &mut Rules, range: &PublishedRange) {
        let translated = || [Match::Out(self.inside()), Match::To(range.to.into()), range.ports()].into_iter();
        for address in &self.addresses {
            r.add(
                TableName::Nat,
                Hook::Postrouting,
                translated().chain([Match::FirstTo(*address)]),
                Action::Source(*address),
            );
        }
        for own in [self.v4.map(IpAddr::from), self.v6.map(IpAddr::from)]
            .into_iter()
            .flatten()
        {
            r.add(TableName::Nat, Hook::Postrouting, translated(), Action::Source(own));
        }
    }
}

impl PublishedRange {
    fn ports(&self) -> Match {
        Match::Ports(self.transport, self.first, self.last)
    }

    fn destinations(&self) -> Vec<Match> {
        match (&self.on, Family::of(self.to)) {
            (None, Family::V4) => vec![Match::Of(Family::V4)],
            (None, Family::V6) => vec![Match::NotTo(IpAddr::from(Ipv6Addr::LOCALHOST).into())],
            (Some(on), family) => on
                .iter()
                .filter(|ip| Family::of(**ip) == family)
                .map(|ip| Match::To((*ip).into()))
                .collect(),
        }
    }
}
