//! Published ranges of ports: their holders and conflicts. The log allocates nothing for a range.

use std::ops::RangeInclusive;

use model::{Name, PortRange, PublishMode, ServiceSpec};

use super::{Cause, CommandRefusal, State};
use crate::port_set::PortSet;

/// Per service.
const MAX_RANGES: usize = 256;
/// Linux's default of `net.ipv4.ip_local_port_range`, which every task has.
const EPHEMERAL: RangeInclusive<u16> = 32_768..=60_999;
/// So many of those must stay for outgoing connections, netd's own among them.
const MIN_EPHEMERAL: usize = 4096;

impl State {
    pub(super) fn hold_ranges(&mut self, name: &Name, ranges: &[PortRange]) {
        if ranges.is_empty() {
            self.port_ranges.remove(name);
        } else {
            self.port_ranges.insert(name.clone(), ranges.to_vec());
        }
    }

    pub(super) fn held_ranges(&self) -> impl Iterator<Item = (&Name, PortRange)> {
        let services = self.port_ranges.iter();
        services.flat_map(|(name, ranges)| ranges.iter().map(move |range| (name, *range)))
    }

    /// The single ports and the ranges that meet `place`, with their services.
    pub(super) fn holders_of(&self, place: PortRange) -> impl Iterator<Item = (&Name, PortRange)> {
        let single = self.ports.range((place.first, place.proto)..=(place.last, place.proto));
        let single = single
            .flat_map(|(_, holders)| holders)
            .map(|(port, name)| (name, PortRange::of(port)));
        single
            .chain(self.held_ranges())
            .filter(move |(_, held)| held.meets(&place))
    }

    /// The parts of `range` that no published range has on the same addresses.
    pub fn unpublished_parts(&self, range: PortRange) -> Vec<PortRange> {
        let held = self
            .held_ranges()
            .filter(|(_, held)| held.on == range.on && held.meets(&range));
        let held: PortSet = held.map(|(_, held)| held.numbers()).collect();
        let parts = PortSet::from_iter([range.numbers()]).difference(&held);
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
        let ranges = &spec.fields.port_ranges;
        if ranges.is_empty() {
            return Ok(());
        }
        if ranges.len() > MAX_RANGES {
            let message = format!("a service may publish {MAX_RANGES} ranges of ports at most");
            return Err(CommandRefusal::invalid(message, "use fewer and wider ranges"));
        }
        for (at, range) in ranges.iter().enumerate() {
            if range.first == 0 || range.last < range.first {
                let message = format!("{range} is no ascending range within 1 to 65535");
                return Err(CommandRefusal::invalid(message, "write it as 10000-30000/udp"));
            }
            check_own(name, spec, range, ranges.split_at(at).0)?;
            self.check_place(name, *range)?;
        }
        self.check_ephemeral(name, ranges)
    }

    /// Refuses a place of which another service holds a part.
    pub(super) fn check_place(&self, name: &Name, place: PortRange) -> Result<(), CommandRefusal> {
        let Some((other, held)) = self
            .holders_of(place)
            .find(|(other, held)| *other != name && held.clashes(&place))
        else {
            return Ok(());
        };
        let shared = held.within(&place);
        Err(CommandRefusal::conflict(
            Cause::new("port_held", "port", shared.port(shared.first).key()),
            format!(
                "{} overlaps {held}, which is published by the service {other}",
                place.key()
            ),
            format!(
                "{}\nnetctl service unpublish {other} {}",
                way_around(&place, &held),
                shared.key()
            ),
        ))
    }

    fn check_ephemeral(&self, name: &Name, own: &[PortRange]) -> Result<(), CommandRefusal> {
        let others = self.held_ranges().filter(|(other, _)| *other != name);
        let all = others.chain(own.iter().map(|range| (name, *range)));
        let all = Vec::from_iter(
            all.filter(|(_, range)| range.last >= *EPHEMERAL.start() && range.first <= *EPHEMERAL.end()),
        );
        let taken: PortSet = all.iter().map(|(_, range)| range.numbers()).collect();
        let left = EPHEMERAL.len() - taken.within(&EPHEMERAL).len();
        if left >= MIN_EPHEMERAL {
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
                "outgoing connections need {MIN_EPHEMERAL} of the ports {first}-{last}, and only {left} would be left beside {holders}"
            ),
            format!("use a narrower range, or one below {first}"),
        ))
    }
}

fn check_own(name: &Name, spec: &ServiceSpec, range: &PortRange, earlier: &[PortRange]) -> Result<(), CommandRefusal> {
    let mut own = spec.publish.iter().map(PortRange::of).chain(earlier.iter().copied());
    if let Some(other) = own.find(|other| other.meets(range)) {
        let message = format!("{range} and {other} of {name} overlap");
        return Err(CommandRefusal::invalid(message, way_around(range, &other)));
    }
    // The backend's node learns the published port, not the address.
    let mut translated = spec.publish.iter().filter(|port| port.target != port.published);
    match translated
        .find(|port| [port.mode, range.mode] == [PublishMode::Ingress; 2] && range.has(port.proto, port.published))
    {
        Some(port) => Err(CommandRefusal::invalid(
            format!(
                "{port} and {range} of {name} lead to two ports of its tasks: a published port can have only one target"
            ),
            way_around(range, &PortRange::of(port)),
        )),
        None => Ok(()),
    }
}

fn way_around(wanted: &PortRange, held: &PortRange) -> String {
    let parts = Vec::from_iter(wanted.around(held).iter().map(PortRange::to_string));
    if parts.is_empty() {
        return format!("use ports outside of {}", held.key());
    }
    format!("publish only {}", parts.join(" and "))
}
