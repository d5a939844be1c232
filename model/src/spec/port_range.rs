//! A range of published ports as one entry.

use std::{fmt, ops::RangeInclusive};

use serde::{Deserialize, Serialize};

use super::port::{PortKey, PortSpec, PublishAddress, PublishMode};
use crate::ids::Proto;

/// Consecutive published ports: `10000-30000/udp`. Each leads to the same port of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", schemars(extend("examples" = [{"first": 10000, "last": 30000, "proto": "udp"}])))]
pub struct PortRange {
    /// Lowest port, 1-65535.
    pub first: u16,
    /// Highest port, not below `first`.
    pub last: u16,
    /// Transport protocol.
    pub proto: Proto,
    /// Nodes that answer on the ports. Default: `ingress`.
    #[serde(default)]
    pub mode: PublishMode,
    /// Addresses of those nodes that answer. Default: all.
    #[serde(default)]
    pub on: PublishAddress,
}

impl PortRange {
    /// The place that a single port takes on the nodes, whatever its target.
    pub fn of(port: &PortSpec) -> PortRange {
        PortRange {
            first: port.published,
            last: port.published,
            proto: port.proto,
            mode: port.mode,
            on: port.on,
        }
    }

    pub fn numbers(&self) -> RangeInclusive<u16> {
        self.first..=self.last
    }

    pub fn has(&self, proto: Proto, number: u16) -> bool {
        self.proto == proto && self.numbers().contains(&number)
    }

    /// Whether the range publishes `port` exactly so.
    pub fn includes(&self, port: &PortSpec) -> bool {
        self.has(port.proto, port.published) && self.port(port.published) == *port
    }

    /// One of its ports.
    pub fn port(&self, number: u16) -> PortSpec {
        PortSpec {
            mode: self.mode,
            on: self.on,
            ..PortSpec::new(number, number, self.proto)
        }
    }

    pub fn ports(&self) -> impl Iterator<Item = PortSpec> + '_ {
        self.numbers().map(|number| self.port(number))
    }

    /// Whether both use some port of the same address on a node that has both.
    pub fn meets(&self, other: &PortRange) -> bool {
        self.proto == other.proto && self.first <= other.last && other.first <= self.last && self.on.meets(other.on)
    }

    /// Whether two services cannot have both. Placement keeps those in host mode apart.
    pub fn clashes(&self, other: &PortRange) -> bool {
        self.meets(other) && [self.mode, other.mode].contains(&PublishMode::Ingress)
    }

    /// The part that has the numbers of `other`, which it must meet.
    pub fn within(&self, other: &PortRange) -> PortRange {
        PortRange {
            first: self.first.max(other.first),
            last: self.last.min(other.last),
            ..*self
        }
    }

    /// The parts below and above `other`, which it must meet.
    pub fn around(&self, other: &PortRange) -> Vec<PortRange> {
        let below = (self.first < other.first).then(|| PortRange {
            last: other.first - 1,
            ..*self
        });
        let above = (other.last < self.last).then(|| PortRange {
            first: other.last + 1,
            ..*self
        });
        below.into_iter().chain(above).collect()
    }

    /// The parts at which none of `others` answers in the same mode.
    pub fn except(&self, others: &[PortRange]) -> Vec<PortRange> {
        let mut parts = vec![*self];
        for other in others {
            if other.mode == self.mode && [PublishAddress::All, self.on].contains(&other.on) {
                for part in Vec::from_iter(parts.extract_if(.., |part| part.meets(other))) {
                    parts.extend(part.around(other));
                }
            }
        }
        parts
    }

    /// Makes one of ranges that continue each other, and sorts the result.
    pub fn join(mut ranges: Vec<PortRange>) -> Vec<PortRange> {
        let kind = |range: &PortRange| (range.proto, range.mode, range.on);
        ranges.sort_by_key(|range| (kind(range), range.first));
        ranges.dedup_by(|next, range| {
            let continues = kind(range) == kind(next) && range.last.checked_add(1) == Some(next.first);
            if continues {
                range.last = next.last;
            }
            continues
        });
        ranges.sort();
        ranges
    }

    /// The written form without the mode. For one port, that is [`PortSpec::key`].
    pub fn key(&self) -> PortKey {
        let first = self.port(self.first);
        if self.first == self.last {
            return first.key();
        }
        format!("{}{}-{}/{}", first.prefix(), self.first, self.last, self.proto)
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.mode {
            PublishMode::Ingress => f.write_str(&self.key()),
            PublishMode::Host => write!(f, "{},mode=host", self.key()),
        }
    }
}
