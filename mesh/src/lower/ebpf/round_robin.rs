//! The order of turns for `rr` and `wrr`.

/// A longer round is scaled down to about this many turns, or to 100 a backend if that is more.
const LONGEST: u64 = 1024;

/// One round, as indices into `weights`. The turns of each backend are spread evenly over it.
pub(super) fn round(weights: &[u32]) -> Vec<u32> {
    let unit = weights.iter().copied().fold(0, gcd).max(1);
    let sum: u64 = weights.iter().map(|w| u64::from(w / unit)).sum();
    let length = sum.min(LONGEST.max(100 * weights.len() as u64));
    let mut turns = Vec::new();
    for (index, weight) in (0u32..).zip(weights) {
        let share = (u64::from(weight / unit) * length / sum.max(1)).max(1);
        turns.extend((0..share).map(|n| (((2 * n + 1) << 32) / share, index)));
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, index)| index).collect()
}

fn gcd(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_short_and_interleaved() {
        assert!(round(&[]).is_empty());
        assert_eq!(round(&[5, 5, 5]), [0, 1, 2]);
        assert_eq!(round(&[30, 20]), [0, 1, 0, 1, 0]);
        let extreme = round(&[6_553_500, 1]);
        assert!(extreme.len() == 1024 && extreme.contains(&1));
    }
}
