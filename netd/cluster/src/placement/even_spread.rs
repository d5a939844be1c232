//! Adds or removes slots evenly in bulk, rather than one at a time.
//!
//! This is water-filling: a binary search finds the common level that the bins would reach slot by slot. So the
//! cost depends on the number of bins, and hardly on the number of slots.

use std::cmp::Reverse;

/// A node, or a group of nodes such as a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bin {
    pub current: u32,
    /// The result: the count after slots were added or removed.
    pub target: u32,
    /// Upper limit. A bin already above it keeps what it has.
    pub cap: u32,
    pub tie: TieBreak,
}

/// Orders bins with equal counts, field by field. The lowest receives a slot first and gives one up last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TieBreak {
    /// Prefers the bins that had more slots, so that a rebalance moves fewer.
    pub before_rebalance: Reverse<u32>,
    /// The load from other services.
    pub load: u64,
    /// Prefers the bins that have a slot which an update may move, so that it moves only for a gain.
    pub has_movable: Reverse<bool>,
    /// Unique among the bins, which makes the result deterministic.
    pub id: u64,
}

impl Bin {
    fn count_at_level(&self, level: u32) -> u32 {
        level.min(self.cap).max(self.current)
    }
}

/// Adds `count` as if each went to the emptiest bin. Fills all bins to a common level or their cap, then gives out the
/// remainder one each. Returns the number that did not fit.
pub(super) fn add_evenly(bins: &mut [Bin], count: u32) -> u32 {
    // Find the highest level that `count` slots can reach.
    let highest_cap = bins.iter().map(|bin| bin.cap).max().unwrap_or(0);
    let fullest = bins.iter().map(|bin| bin.current).max().unwrap_or(0);
    let mut level = 0;
    let mut high = highest_cap.min(fullest.saturating_add(count));
    while level < high {
        let mid = level + (high - level).div_ceil(2);
        if slots_to_reach(mid, bins) <= u64::from(count) {
            level = mid;
        } else {
            high = mid - 1;
        }
    }

    let remainder = u64::from(count) - slots_to_reach(level, bins);
    for bin in bins.iter_mut() {
        bin.target = bin.count_at_level(level);
    }

    let mut candidates: Vec<&mut Bin> = bins
        .iter_mut()
        .filter(|bin| bin.target == level && bin.cap > level)
        .collect();
    // If any bins have room, they outnumber the remainder, or the level would be higher.
    let given = usize::try_from(remainder).unwrap_or(usize::MAX).min(candidates.len());
    update_lowest(&mut candidates, given, |bin| bin.tie, |bin| bin.target += 1);
    u32::try_from(remainder).unwrap_or(u32::MAX) - u32::try_from(given).unwrap_or(u32::MAX)
}

/// Removes up to `count`, as if each came from the fullest bin.
pub(super) fn remove_evenly(bins: &mut [Bin], count: u32) {
    // Find the lowest level that has at most `count` slots above it.
    let mut level = 0;
    let mut high = bins.iter().map(|bin| bin.current).max().unwrap_or(0);
    while level < high {
        let mid = level + (high - level) / 2;
        if slots_above(mid, bins) <= u64::from(count) {
            high = mid;
        } else {
            level = mid + 1;
        }
    }

    let remainder = u64::from(count).saturating_sub(slots_above(level, bins));
    let mut candidates: Vec<&mut Bin> = Vec::new();
    for bin in bins.iter_mut() {
        bin.target = bin.current.min(level);
        if bin.target == level && level > 0 {
            candidates.push(bin);
        }
    }

    let remainder = usize::try_from(remainder).unwrap_or(usize::MAX);
    update_lowest(
        &mut candidates,
        remainder,
        |bin| Reverse(bin.tie),
        |bin| bin.target -= 1,
    );
}

fn slots_to_reach(level: u32, bins: &[Bin]) -> u64 {
    bins.iter()
        .map(|bin| u64::from(bin.count_at_level(level) - bin.current))
        .sum()
}

fn slots_above(level: u32, bins: &[Bin]) -> u64 {
    bins.iter()
        .map(|bin| u64::from(bin.current.saturating_sub(level)))
        .sum()
}

/// Applies `update` to the `n` lowest bins by `key`, without a full sort.
fn update_lowest<K: Ord>(bins: &mut [&mut Bin], n: usize, key: impl Fn(&Bin) -> K, update: impl Fn(&mut Bin)) {
    if n == 0 {
        return;
    }

    let n = n.min(bins.len());
    if n < bins.len() {
        bins.select_nth_unstable_by_key(n, |bin| key(bin));
    }
    for bin in &mut bins[..n] {
        update(bin);
    }
}
