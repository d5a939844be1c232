//! Tracks which services publish ranges of ports, and refuses ranges that conflict.
//!
//! A range such as `10000-30000/udp` forwards each port to the same port of a task. Unlike a single port (see `ports`),
//! it needs no allocation in the log. Two ranges *meet* if they share a port, a protocol and an address.

use std::ops::RangeInclusive;

use model::{Name, PortRange, PublishMode, ServiceSpec, limits::MAX_PORT_RANGES};
use netd_util::shell::Word;

use super::{Cause, CommandRefusal, State};
use crate::port_set::PortSet;

/// Linux's default of `net.ipv4.ip_local_port_range`, which every task has.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;
/// How many ephemeral ports must stay unpublished for outgoing connections, netd's own among them.
const MIN_EPHEMERAL: usize = 4096;

impl State {
    /// Replaces a service's entry in the index of published ranges.
    pub(super) fn hold_ranges(&mut self, name: &Name, ranges: &[PortRange]) {
        if ranges.is_empty() {
            self.port_ranges.remove(name);
        } else {
            self.port_ranges.insert(name.clone(), ranges.to_vec());
        }
    }

    /// All published ranges, with their services.
    pub(super) fn held_ranges(&self) -> impl Iterator<Item = (&Name, PortRange)> {
        let services = self.port_ranges.iter();
        services.flat_map(|(name, ranges)| ranges.iter().map(move |range| (name, *range)))
    }

    /// The single ports and the ranges that meet `wanted`, with their services.
    pub(super) fn holders_of(&self, wanted: PortRange) -> impl Iterator<Item = (&Name, PortRange)> {
        let single = self
            .ports
            .range((wanted.first, wanted.proto)..=(wanted.last, wanted.proto));
        let single = single
            .flat_map(|(_, holders)| holders)
            .map(|(port, name)| (name, PortRange::of(port)));
        single
            .chain(self.held_ranges())
            .filter(move |(_, published)| published.meets(&wanted))
    }

    /// The parts of `range` that no published range has on the same addresses.
    pub fn unpublished_parts(&self, range: PortRange) -> Vec<PortRange> {
        let published = self
            .held_ranges()
            .filter(|(_, published)| published.on == range.on && published.meets(&range));
        let published: PortSet = published.map(|(_, published)| published.numbers()).collect();
        let parts = PortSet::from_iter([range.numbers()]).difference(&published);
        parts
            .ranges()
            .map(|part| PortRange {
                first: *part.start(),
                last: *part.end(),
                ..range
            })
            .collect()
    }

    /// Validates a spec's ranges, against its other ports and against those of other services.
    pub fn check_ranges(&self, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        let ranges = &spec.port_ranges;
        if ranges.is_empty() {
            return Ok(());
        }
        if ranges.len() > MAX_PORT_RANGES {
            let message = format!("a service may publish {MAX_PORT_RANGES} ranges of ports at most");
            return Err(CommandRefusal::invalid(message, "use fewer and wider ranges"));
        }

        for (position, range) in ranges.iter().enumerate() {
            if range.first == 0 || range.last < range.first {
                let message = format!("{range} is no ascending range within 1 to 65535");
                return Err(CommandRefusal::invalid(message, "write it as 10000-30000/udp"));
            }
            check_within_service(name, spec, range, ranges.split_at(position).0)?;
            self.check_range_free(name, *range)?;
        }
        self.check_ephemeral(name, ranges)
    }

    /// Refuses ports of which another service publishes any in a conflicting way.
    pub(super) fn check_range_free(&self, name: &Name, wanted: PortRange) -> Result<(), CommandRefusal> {
        let Some((other, published)) = self
            .holders_of(wanted)
            .find(|(other, published)| *other != name && published.clashes(&wanted))
        else {
            return Ok(());
        };

        let shared = published.within(&wanted);
        Err(CommandRefusal::conflict(
            Cause::new("port_held", "port", shared.port(shared.first).key()),
            format!(
                "{} overlaps {published}, which is published by the service {other}",
                wanted.key()
            ),
            format!(
                "{}\nnetctl service unpublish {other} {}",
                overlap_hint(&wanted, &published),
                Word(shared.key())
            ),
        ))
    }

    /// Checks that the service's `own` ranges, with those of all others, leave enough ephemeral ports.
    fn check_ephemeral(&self, name: &Name, own: &[PortRange]) -> Result<(), CommandRefusal> {
        let others = self.held_ranges().filter(|(other, _)| *other != name);
        let all = others.chain(own.iter().map(|range| (name, *range)));
        let all = Vec::from_iter(
            all.filter(|(_, range)| range.last >= *EPHEMERAL.start() && range.first <= *EPHEMERAL.end()),
        );

        let taken: PortSet = all.iter().map(|(_, range)| range.numbers()).collect();
        let remaining = EPHEMERAL.len() - taken.within(&EPHEMERAL).len();
        if remaining >= MIN_EPHEMERAL {
            return Ok(());
        }

        let holders = super::listed(
            all.iter()
                .map(|(name, range)| format!("{} of {name}", range.key()))
                .collect(),
        );
        let (first, last) = EPHEMERAL.into_inner();
        Err(CommandRefusal::invalid(
            format!(
                "outgoing connections need {MIN_EPHEMERAL} of the ports {first}-{last}, and only {remaining} would be left beside {holders}"
            ),
            format!("use a narrower range, or one below {first}"),
        ))
    }
}

/// Checks a range against the single ports and the `earlier` ranges of its own service.
fn check_within_service(
    name: &Name,
    spec: &ServiceSpec,
    range: &PortRange,
    earlier: &[PortRange],
) -> Result<(), CommandRefusal> {
    let mut own = spec.publish.iter().map(PortRange::of).chain(earlier.iter().copied());
    if let Some(other) = own.find(|other| other.meets(range)) {
        let message = format!("{range} and {other} of {name} overlap");
        return Err(CommandRefusal::invalid(message, overlap_hint(range, &other)));
    }

    // The mesh tells the backend's node only the published port, not the address. So a port number cannot lead to
    // different targets on different addresses.
    let conflicting = spec.publish.iter().find(|port| {
        let both_in_mesh = port.mode == PublishMode::Ingress && range.mode == PublishMode::Ingress;
        port.target != port.published && both_in_mesh && range.has(port.proto, port.published)
    });
    match conflicting {
        Some(port) => Err(CommandRefusal::invalid(
            format!(
                "{port} and {range} of {name} lead to two ports of its tasks: a published port can have only one target"
            ),
            overlap_hint(range, &PortRange::of(port)),
        )),
        None => Ok(()),
    }
}

/// Suggests the parts of `wanted` that do not overlap `published`.
fn overlap_hint(wanted: &PortRange, published: &PortRange) -> String {
    let parts = Vec::from_iter(wanted.around(published).iter().map(PortRange::to_string));
    if parts.is_empty() {
        return format!("use ports outside of {}", published.key());
    }
    format!("publish only {}", parts.join(" and "))
}
