use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::spec::ServiceSpec;

/// A set of slots: sorted, disjoint, non-adjacent inclusive ranges, so 1,000 tasks take one pair of numbers. Slots
/// start at 1.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "Vec<(u32, u32)>")]
pub struct SlotSet(pub Vec<(u32, u32)>);

impl TryFrom<Vec<(u32, u32)>> for SlotSet {
    type Error = &'static str;

    /// Checks ranges from outside. Invalid ones would make counting overflow or never end.
    fn try_from(ranges: Vec<(u32, u32)>) -> Result<Self, Self::Error> {
        // At least one slot lies between two ranges.
        let mut first = 1;
        let mut slots = 0;
        for (a, b) in &ranges {
            if *a < first || b < a {
                return Err("the slot ranges overlap or are not ascending");
            }
            if *b > SlotSet::HIGHEST {
                return Err("a slot number exceeds the limit for a service");
            }
            slots += b - a + 1;
            if slots > SlotSet::MOST {
                return Err("the number of slots exceeds the limit for a service");
            }
            first = b.saturating_add(2);
        }
        Ok(SlotSet(ranges))
    }
}

impl SlotSet {
    /// Highest slot. Global services use node ids as slots; while such a task is replaced, its successor has a slot
    /// above those.
    pub const HIGHEST: u32 = 2_000_000_000;
    /// Most slots in a set. A start-first update doubles the slots of the largest service; the other half is reserve.
    pub const MOST: u32 = 4 * ServiceSpec::MAX_REPLICAS;
    /// In a start-first update, the slot `STAND_INS + n` runs with the identity of a replicated service's slot `n`.
    pub const STAND_INS: u32 = 500_000_000;

    /// The slot that `slot` is the stand-in of.
    pub fn stands_for(slot: u32) -> Option<u32> {
        slot.checked_sub(Self::STAND_INS).filter(|own| *own < Self::STAND_INS)
    }

    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().flat_map(|(a, b)| *a..=*b)
    }
    /// The slots from `first` on, without visiting the earlier ones.
    pub fn iter_from(&self, first: u32) -> impl Iterator<Item = u32> + '_ {
        self.0.iter().flat_map(move |(from, to)| first.max(*from)..=*to)
    }
    pub fn len(&self) -> u32 {
        self.0.iter().map(|(a, b)| b - a + 1).sum()
    }
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    pub fn contains(&self, slot: u32) -> bool {
        self.0
            .binary_search_by(|(a, b)| {
                if *b < slot {
                    std::cmp::Ordering::Less
                } else if *a > slot {
                    std::cmp::Ordering::Greater
                } else {
                    std::cmp::Ordering::Equal
                }
            })
            .is_ok()
    }
}

impl FromIterator<u32> for SlotSet {
    fn from_iter<T: IntoIterator<Item = u32>>(iter: T) -> Self {
        let sorted: BTreeSet<u32> = iter.into_iter().collect();
        let mut out: Vec<(u32, u32)> = Vec::new();
        for s in sorted {
            match out.last_mut() {
                Some((_, end)) if *end + 1 == s => *end = s,
                _ => out.push((s, s)),
            }
        }
        SlotSet(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_of_slots_from_outside_is_one_or_is_refused() {
        let read = |text: &str| serde_json::from_str::<SlotSet>(text).map(|s| (s.len(), s.iter().count()));
        assert_eq!(read("[]").unwrap(), (0, 0));
        assert_eq!(read("[[1,3],[5,5]]").unwrap(), (4, 4));
        for bad in [
            "[[3,1]]",
            "[[0,1]]",
            "[[1,2],[2,3]]",
            "[[1,2],[3,4]]",
            "[[5,6],[1,1]]",
            "[[1,4294967295]]",
            "[[2000000001,2000000001]]",
            "[[1,2000001],[1000000001,1002000001]]",
        ] {
            assert!(read(bad).is_err(), "{bad}");
        }
        assert_eq!(read("[[4700,4700],[1000004700,1000004700]]").unwrap(), (2, 2));
        let all = SlotSet(vec![(1, 3), (5, 5)]);
        let text = serde_json::to_string(&all).unwrap();
        assert_eq!(serde_json::from_str::<SlotSet>(&text).unwrap(), all);
    }
}
