//! Edits a service's single ports and ranges together.
//!
//! A short run is stored as single ports, so that deploying a stored service again changes nothing.

use std::{collections::BTreeSet, str::FromStr};

use super::{
    port::{MAX_RANGE, PortSpec, parse_ports, parse_run},
    port_range::PortRange,
    service::ServiceSpec,
};
use crate::ids::BadValue;

/// Fewer neighbours, such as 80 and 81, are unrelated ports. Each keeps waiting for its own listener.
const MIN_RUN: usize = 16;

/// Single ports and ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortList {
    pub ports: Vec<PortSpec>,
    pub ranges: Vec<PortRange>,
}

impl PortList {
    /// Most single ports of a service.
    pub const MAX_PORTS: usize = 1024;

    pub fn of(spec: &ServiceSpec) -> PortList {
        PortList {
            ports: spec.publish.clone(),
            ranges: spec.port_ranges.clone(),
        }
    }

    /// Replaces the ports of `spec`. If there are too many single ones, runs of them become ranges.
    pub fn store(mut self, spec: &mut ServiceSpec) {
        if self.ports.len() > Self::MAX_PORTS {
            let unchanged = self.ports.iter().filter(|port| port.published == port.target);
            let mut runs = PortRange::join(unchanged.map(PortRange::of).collect());
            runs.retain(|run| run.numbers().len() >= MIN_RUN);
            let joined: BTreeSet<PortSpec> = runs.iter().flat_map(PortRange::ports).collect();
            self.ports.retain(|port| !joined.contains(port));
            self.ranges.extend(runs);
        }
        spec.publish = self.ports;
        if spec.port_ranges != self.ranges {
            spec.port_ranges = PortRange::join(self.ranges);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.ports.is_empty() && self.ranges.is_empty()
    }

    /// Every port by itself.
    pub fn expanded(&self) -> impl Iterator<Item = PortSpec> + '_ {
        self.ports
            .iter()
            .copied()
            .chain(self.ranges.iter().flat_map(PortRange::ports))
    }

    /// The place of each entry on the nodes. That of an automatic port has the number 0.
    pub fn places(&self) -> impl Iterator<Item = PortRange> + '_ {
        self.ports.iter().map(PortRange::of).chain(self.ranges.iter().copied())
    }

    /// The written form of each entry.
    pub fn texts(&self) -> Vec<String> {
        let ports = self.ports.iter().map(PortSpec::to_string);
        ports.chain(self.ranges.iter().map(PortRange::to_string)).collect()
    }

    /// Adds ports. They replace those with the same number, protocol and address.
    pub fn put(&mut self, mut given: PortList) {
        given
            .ports
            .retain(|port| !self.ranges.iter().any(|range| range.includes(port)));
        self.ports.retain(|port| !given.ports.contains(port));
        for place in PortRange::join(given.places().filter(|place| place.first != 0).collect()) {
            self.remove(&place);
        }
        self.ports.extend(given.ports);
        self.ranges.extend(given.ranges);
    }

    /// Removes the ports at a place, whatever their targets and modes. Returns their number.
    pub fn remove(&mut self, place: &PortRange) -> usize {
        let is_hit = |own: &PortRange| own.on == place.on && own.meets(place);
        let mut removed = self.ports.extract_if(.., |port| is_hit(&PortRange::of(port))).count();
        for range in Vec::from_iter(self.ranges.extract_if(.., |range| is_hit(range))) {
            removed += range.within(place).numbers().len();
            self.ranges.extend(range.around(place));
        }
        removed
    }
}

impl From<Vec<PortSpec>> for PortList {
    fn from(ports: Vec<PortSpec>) -> PortList {
        PortList {
            ports,
            ranges: Vec::new(),
        }
    }
}

impl FromStr for PortList {
    type Err = BadValue;
    /// Reads the forms of [`parse_ports`], and ranges of any length that keep their numbers.
    fn from_str(s: &str) -> Result<Self, BadValue> {
        let (first, more) = parse_run(s)?;
        if more < MAX_RANGE || first.published != first.target {
            return parse_ports(s).map(PortList::from);
        }
        Ok(PortList {
            ports: Vec::new(),
            ranges: vec![PortRange {
                last: first.published + more,
                ..PortRange::of(&first)
            }],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies edits to an empty service; `!` removes.
    fn after(edits: &str) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        for edit in edits.split(' ') {
            let mut list = PortList::of(&spec);
            let given: PortList = edit.trim_start_matches('!').parse().unwrap();
            if edit.starts_with('!') {
                let removed: usize = given.places().map(|place| list.remove(&place)).sum();
                assert_eq!(removed, given.expanded().count(), "{edits}");
            } else {
                list.put(given);
            }
            list.store(&mut spec);
        }
        spec
    }

    #[test]
    fn ranges_are_read_split_and_joined() {
        for (edits, result) in [
            ("10000-30000/UDP", "10000-30000/udp"),
            ("[2001:db8::1]:1-65535:1-65535", "[2001:db8::1]:1-65535/tcp"),
            ("published=1-2000,target=1-2000,mode=host", "1-2000/tcp,mode=host"),
            ("1-65535 !1 !65535 !80-81", "2-79/tcp 82-65534/tcp"),
            ("1-2000 1500-4000 80", "1-4000/tcp"),
            ("1-2000 80:8080", "80:8080/tcp 1-79/tcp 81-2000/tcp"),
            ("80 53/udp auto:7 1-2000", "53/udp auto:7/tcp 1-2000/tcp"),
            ("80-81 1000-1999 3000-3999", "80/tcp 81/tcp 1000-1999/tcp 3000-3999/tcp"),
            ("1-2000 2001 !1-2001", ""),
        ] {
            assert_eq!(PortList::of(&after(edits)).texts().join(" "), result, "{edits}");
        }
        for text in ["1-2000:2-2001", "auto:1-2000", "0-2000", "1-2000:80", "1-65536"] {
            assert!(text.parse::<PortList>().is_err(), "{text}");
        }
    }

    #[test]
    fn short_runs_need_no_range() {
        let spec = after("1000-1999 3000-3023");
        assert_eq!((spec.publish.len(), spec.has_further_fields()), (1024, false));
    }
}
