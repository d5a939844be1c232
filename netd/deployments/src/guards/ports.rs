//! Compares and intersects the published ports of two specifications. Where a port leads is no guard, so targets do
//! not count.

use std::fmt;

use model::{PortRange, PortSpec, PublishAddress, PublishMode, ServiceSpec, spec::PortList};

/// Where one or more published ports answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Place {
    pub(crate) range: PortRange,
    /// A specification does not know the number of an automatic port, so `range` then has its target instead.
    is_automatic: bool,
}

impl Place {
    pub(crate) fn of_port(port: &PortSpec) -> Place {
        let published = if port.is_auto() { port.target } else { port.published };
        Place {
            range: PortRange::of(&PortSpec { published, ..*port }),
            is_automatic: port.is_auto(),
        }
    }

    fn of_range(range: PortRange) -> Place {
        Place {
            range,
            is_automatic: false,
        }
    }

    /// Whether both have a port in common, on whichever addresses.
    pub(crate) fn shares_number_with(&self, other: &Place) -> bool {
        self.is_automatic == other.is_automatic
            && self.range.proto == other.range.proto
            && self.range.first <= other.range.last
            && other.range.first <= self.range.last
    }

    /// Returns the place at which both answer. A device and an address count as having nothing in common.
    fn intersect(&self, other: &Place) -> Option<PortRange> {
        if !self.shares_number_with(other) {
            return None;
        }

        let mut common = self.range.within(&other.range);
        common.on = match (self.range.on, other.range.on) {
            (PublishAddress::All, narrower) | (narrower, PublishAddress::All) => narrower,
            (own, others) if own == others => own,
            _ => return None,
        };
        if other.range.mode == PublishMode::Host {
            common.mode = PublishMode::Host;
        }
        Some(common)
    }

    /// Returns the parts of this place at which `other` does not answer everywhere that this place does.
    fn subtract(self, other: &Place) -> Vec<Place> {
        match self.intersect(other) {
            Some(common) if common.on == self.range.on && common.mode == self.range.mode => {
                let rest = self.range.around(&common).into_iter();
                rest.map(|range| Place { range, ..self }).collect()
            }
            _ => vec![self],
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.is_automatic {
            return write!(f, "{}", self.range);
        }
        let mut port = self.range.port(self.range.first);
        port.published = 0;
        write!(f, "{port}")
    }
}

/// Lists where a service answers. Consecutive ports form one place.
pub(crate) fn places_of(spec: &ServiceSpec) -> Vec<Place> {
    let fixed = PortList::of(spec).places().filter(|range| range.first != 0).collect();
    let automatic = spec.publish.iter().filter(|port| port.is_auto());

    let mut places = Vec::from_iter(PortRange::join(fixed).into_iter().map(Place::of_range));
    places.extend(automatic.map(Place::of_port));
    places
}

/// Lists the places at which `spec` answers and `other` does not.
pub fn places_beyond(spec: &ServiceSpec, other: &ServiceSpec) -> Vec<Place> {
    if PortList::of(spec) == PortList::of(other) {
        return Vec::new();
    }

    let mut rest = places_of(spec);
    for covered in places_of(other) {
        rest = rest.into_iter().flat_map(|place| place.subtract(&covered)).collect();
    }
    rest
}

/// Whether `specs` together answer everywhere that `place` does.
pub(crate) fn is_covered<'a>(place: Place, specs: impl Iterator<Item = &'a ServiceSpec>) -> bool {
    let mut rest = vec![place];
    // Another service's automatic port has a number of its own.
    for covered in specs.flat_map(places_of).filter(|other| !other.is_automatic) {
        rest = rest.into_iter().flat_map(|part| part.subtract(&covered)).collect();
    }
    rest.is_empty()
}

/// Selects the places among `released`, which one service has given up, whose port another service takes as `opened`.
pub(crate) fn find_taken(released: &[Place], opened: &Place) -> Vec<Place> {
    // Another service's automatic port gets a number of its own.
    let taken = released
        .iter()
        .filter(|place| !place.is_automatic && place.range.meets(&opened.range) && !opened.is_automatic);
    taken.copied().collect()
}

/// Returns the ports of `spec`, with their targets, as far as `other` publishes them too.
pub(crate) fn intersect(spec: &ServiceSpec, other: &ServiceSpec) -> PortList {
    restrict_to(spec, &places_of(other))
}

/// Returns the ports of `spec`, with their targets, as far as `other` does not publish them.
pub(crate) fn subtract(spec: &ServiceSpec, other: &ServiceSpec) -> PortList {
    restrict_to(spec, &places_beyond(spec, other))
}

fn restrict_to(spec: &ServiceSpec, limits: &[Place]) -> PortList {
    let mut common = PortList::default();

    for port in &spec.publish {
        let parts = limits.iter().filter_map(|limit| Place::of_port(port).intersect(limit));
        for PortRange { on, mode, .. } in parts {
            let narrowed = PortSpec { on, mode, ..*port };
            if !common.ports.contains(&narrowed) {
                common.ports.push(narrowed);
            }
        }
    }
    for range in &spec.port_ranges {
        let parts = limits
            .iter()
            .filter_map(|limit| Place::of_range(*range).intersect(limit));
        common.ranges.extend(parts);
    }
    common
}
