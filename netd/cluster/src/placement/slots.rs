//! Set arithmetic on slots, the numbers of a service's tasks.
//!
//! A [`SlotSet`] holds inclusive ranges `(first, last)` that are sorted, disjoint and not adjacent. Every function
//! here keeps that form, and its cost grows with the number of ranges, not of slots.

use model::intent::SlotSet;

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
