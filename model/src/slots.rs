//! Set arithmetic on slots, the numbers of a service's tasks.
//!
//! A [`SlotSet`] holds inclusive ranges `(first, last)` that are sorted, disjoint and not adjacent. Every function
//! here keeps that form, and its cost grows with the number of ranges, not of slots.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{NodeId, spec::ServiceSpec};

/// Slots of one service, by node.
pub type Placed = BTreeMap<NodeId, SlotSet>;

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

/// All slots of `a` and of `b`.
pub fn union(a: &SlotSet, b: &SlotSet) -> SlotSet {
    let mut all: Vec<(u32, u32)> = a.0.iter().chain(&b.0).copied().collect();
    all.sort_unstable();
    merge_sorted(all)
}

/// All slots of `a` that are not in `b`.
pub fn minus(a: &SlotSet, b: &SlotSet) -> SlotSet {
    let mut out = Vec::new();
    let mut cuts = b.0.iter().peekable();
    for (from, to) in &a.0 {
        // The lowest slot of this range that is neither emitted nor cut out.
        let mut cursor = *from;
        while let Some((cut_first, cut_last)) = cuts.peek()
            && cut_first <= to
        {
            if *cut_first > cursor {
                out.push((cursor, cut_first - 1));
            }
            cursor = cursor.max(cut_last.saturating_add(1));
            if *cut_last >= *to {
                // The cut may also cover the next range of `a`.
                break;
            }
            cuts.next();
        }

        // `cursor` saturates at `u32::MAX`, so it cannot tell alone whether the end of the range was cut off.
        let cut_off = cuts
            .peek()
            .is_some_and(|(cut_first, cut_last)| cut_first <= to && cut_last >= to);
        if cursor <= *to && !cut_off {
            out.push((cursor, *to));
        }
    }
    SlotSet(out)
}

/// All slots that are in both.
pub fn intersection(a: &SlotSet, b: &SlotSet) -> SlotSet {
    minus(a, &minus(a, b))
}

/// The union of any number of sets, such as those of a placement.
pub fn union_all<'a>(placed: impl IntoIterator<Item = &'a SlotSet>) -> SlotSet {
    let mut ranges: Vec<(u32, u32)> = placed.into_iter().flat_map(|s| s.0.iter().copied()).collect();
    ranges.sort_unstable();
    merge_sorted(ranges)
}

/// Joins sorted ranges that touch or overlap.
pub fn merge_sorted(sorted: Vec<(u32, u32)>) -> SlotSet {
    let mut out: Vec<(u32, u32)> = Vec::with_capacity(sorted.len());
    for (from, to) in sorted {
        match out.last_mut() {
            Some((_, end)) if from <= end.saturating_add(1) => *end = (*end).max(to),
            _ => out.push((from, to)),
        }
    }
    SlotSet(out)
}

/// The lowest `n` numbers from 1 on that are not in `used`.
pub fn lowest_free(used: &SlotSet, n: u32) -> SlotSet {
    let mut out = Vec::new();
    let mut cursor = 1u32;
    let mut remaining = n;

    // The sentinel turns the numbers after the last used range into one more gap.
    let used_ranges = used.0.iter().copied().chain([(u32::MAX, u32::MAX)]);
    for (from, to) in used_ranges {
        let gap = from.saturating_sub(cursor).min(remaining);
        if gap > 0 {
            out.push((cursor, cursor + (gap - 1)));
            remaining -= gap;
        }
        if remaining == 0 {
            break;
        }
        cursor = to.saturating_add(1);
    }
    SlotSet(out)
}

/// Slots that wait for a node, lowest first.
#[derive(Debug)]
pub struct SlotQueue {
    ranges: Vec<(u32, u32)>,
    /// The index of the first range that has slots left.
    cursor: usize,
}

impl SlotQueue {
    pub fn new(slots: SlotSet) -> SlotQueue {
        SlotQueue {
            ranges: slots.0,
            cursor: 0,
        }
    }

    /// Removes and returns the lowest `n` slots, or all if fewer are left.
    pub fn take(&mut self, n: u32) -> SlotSet {
        let mut out = Vec::new();
        let mut remaining = n;
        while remaining > 0
            && let Some((first, last)) = self.ranges.get_mut(self.cursor)
        {
            let len = *last - *first + 1;
            if len <= remaining {
                out.push((*first, *last));
                remaining -= len;
                self.cursor += 1;
            } else {
                out.push((*first, *first + (remaining - 1)));
                *first += remaining;
                remaining = 0;
            }
        }
        SlotSet(out)
    }
}

/// Splits a set into the rest and its highest `n` slots.
pub fn split_highest(set: &SlotSet, n: u32) -> (SlotSet, SlotSet) {
    let stays = set.len().saturating_sub(n);
    let mut queue = SlotQueue::new(set.clone());
    (queue.take(stays), queue.take(n))
}

/// Takes the lowest `n` slots out of `set`.
pub fn take_lowest(set: &mut SlotSet, n: u32) -> SlotSet {
    let mut queue = SlotQueue::new(std::mem::take(set));
    let out = queue.take(n);
    *set = queue.take(u32::MAX);
    out
}

/// Drops the highest `n` slots of `set`.
pub fn drop_highest(set: &mut SlotSet, n: u32) {
    let mut remaining = n;
    while remaining > 0
        && let Some((first, last)) = set.0.last_mut()
    {
        let len = *last - *first + 1;
        if len <= remaining {
            remaining -= len;
            set.0.pop();
        } else {
            *last -= remaining;
            remaining = 0;
        }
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
