//! A set of port numbers, stored as ranges so that a published range of thousands of ports costs as little as one.

use std::ops::RangeInclusive;

/// A set of ports. Its ranges are sorted and not empty, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortSet(Vec<RangeInclusive<u16>>);

impl PortSet {
    pub fn ranges(&self) -> impl Iterator<Item = RangeInclusive<u16>> + '_ {
        self.0.iter().cloned()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of ports in the set.
    pub fn len(&self) -> usize {
        self.ranges().map(|range| range.len()).sum()
    }

    /// Returns the ports that lie within `bounds`.
    pub fn within(&self, bounds: &RangeInclusive<u16>) -> PortSet {
        let below = self.0.partition_point(|range| range.end() < bounds.start());
        // Ranges above the bounds become empty, and `collect` drops them.
        let clipped = self
            .0
            .iter()
            .skip(below)
            .map(|range| *range.start().max(bounds.start())..=*range.end().min(bounds.end()));
        clipped.collect()
    }

    pub fn union(&self, other: &PortSet) -> PortSet {
        self.ranges().chain(other.ranges()).collect()
    }

    /// Returns the ports that are not in `other`.
    pub fn difference(&self, other: &PortSet) -> PortSet {
        self.complement().union(other).complement()
    }

    fn complement(&self) -> PortSet {
        // Each gap runs from after one range to before the next. There is none below 0 or above `u16::MAX`.
        let starts = [Some(0)]
            .into_iter()
            .chain(self.ranges().map(|range| range.end().checked_add(1)));
        let ends = self
            .ranges()
            .map(|range| range.start().checked_sub(1))
            .chain([Some(u16::MAX)]);
        starts
            .zip(ends)
            .filter_map(|(start, end)| Some(start?..=end?))
            .collect()
    }
}

impl FromIterator<RangeInclusive<u16>> for PortSet {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u16>>>(ranges: I) -> PortSet {
        let mut ranges = Vec::from_iter(ranges.into_iter().filter(|range| !range.is_empty()));
        ranges.sort_by_key(|range| *range.start());

        // Merge each range into its predecessor if they touch or overlap.
        ranges.dedup_by(|next, range| {
            let touches = *next.start() <= range.end().saturating_add(1);
            if touches {
                *range = *range.start()..=*range.end().max(next.end());
            }
            touches
        });
        PortSet(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_agrees_with_a_set_of_bits_at_both_ends() {
        let ports = [0, 1, 2, 65_533, 65_534, 65_535];
        let set = |bits: u8| {
            PortSet::from_iter(
                (0..6)
                    .filter(|n| bits >> n & 1 == 1)
                    .map(|n: usize| ports[n]..=ports[n]),
            )
        };
        for a in 0..64 {
            assert_eq!(set(a).len(), a.count_ones() as usize);
            assert_eq!(set(a).within(&(1..=65_533)), set(a & 0b1110));
            for b in 0..64 {
                assert_eq!(set(a).union(&set(b)), set(a | b));
                assert_eq!(set(a).difference(&set(b)), set(a & !b));
            }
        }
    }
}
