//! Adds or removes slots evenly in bulk, rather than one at a time.

/// A node, or a group of nodes such as a zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bin {
    /// The current count.
    pub has: u32,
    /// The target count.
    pub want: u32,
    /// Upper limit. A bin already above it keeps what it has.
    pub cap: u32,
    /// Tie-breaker: the lowest receives first and gives last.
    pub tie: (u64, u64, u64),
}

impl Bin {
    fn at(&self, level: u32) -> u32 {
        level.min(self.cap).max(self.has)
    }
}

/// Adds `count` as if each went to the emptiest bin. Fills all bins to a common level or their cap, then gives out the
/// remainder one each. Returns the number that did not fit.
pub(super) fn up(bins: &mut [Bin], count: u32) -> u32 {
    let count64 = u64::from(count);
    let cost = |level: u32, bins: &[Bin]| -> u64 { bins.iter().map(|b| u64::from(b.at(level) - b.has)).sum() };
    let top = bins.iter().map(|b| b.cap).max().unwrap_or(0);
    let most = bins.iter().map(|b| b.has).max().unwrap_or(0);
    let (mut low, mut high) = (0, top.min(most.saturating_add(count)));
    while low < high {
        let mid = low + (high - low).div_ceil(2);
        if cost(mid, bins) <= count64 {
            low = mid;
        } else {
            high = mid - 1;
        }
    }
    let rest = count64 - cost(low, bins);
    for b in bins.iter_mut() {
        b.want = b.at(low);
    }
    let mut open: Vec<&mut Bin> = bins.iter_mut().filter(|b| b.want == low && b.cap > low).collect();
    // If any bins have room, they outnumber the remainder, or the level would be higher.
    let given = usize::try_from(rest).unwrap_or(usize::MAX).min(open.len());
    first(&mut open, given, |b| b.tie, |b| b.want += 1);
    u32::try_from(rest).unwrap_or(u32::MAX) - u32::try_from(given).unwrap_or(u32::MAX)
}

/// Removes up to `count`, as if each came from the fullest bin.
pub(super) fn down(bins: &mut [Bin], count: u32) {
    let gain = |level: u32, bins: &[Bin]| -> u64 { bins.iter().map(|b| u64::from(b.has.saturating_sub(level))).sum() };
    let (mut low, mut high) = (0, bins.iter().map(|b| b.has).max().unwrap_or(0));
    while low < high {
        let mid = low + (high - low) / 2;
        if gain(mid, bins) <= u64::from(count) {
            high = mid;
        } else {
            low = mid + 1;
        }
    }
    let rest = u64::from(count).saturating_sub(gain(low, bins));
    let mut open: Vec<&mut Bin> = Vec::new();
    for b in bins.iter_mut() {
        b.want = b.has.min(low);
        if b.want == low && low > 0 {
            open.push(b);
        }
    }
    let rest = usize::try_from(rest).unwrap_or(usize::MAX);
    first(&mut open, rest, |b| std::cmp::Reverse(b.tie), |b| b.want -= 1);
}

/// Applies `what` to the `n` lowest bins by `key`, without a full sort.
fn first<K: Ord>(them: &mut [&mut Bin], n: usize, key: impl Fn(&Bin) -> K, what: impl Fn(&mut Bin)) {
    if n == 0 {
        return;
    }
    let n = n.min(them.len());
    if n < them.len() {
        them.select_nth_unstable_by_key(n, |b| key(b));
    }
    for b in &mut them[..n] {
        what(b);
    }
}
