//! Precomputes the order in which backends take turns under plain and weighted round robin.
//!
//! The eBPF programs step through one *round*, in which each backend appears in proportion to its weight.

/// A longer round is scaled down to about this many turns, unless [`TURNS_PER_BACKEND`] allows more.
const MAX_ROUND_LEN: u64 = 1024;
const TURNS_PER_BACKEND: u64 = 100;
/// The fractional bits of a turn's position, which is a fixed-point number.
const FRACTION_BITS: u32 = 32;

/// One round, as indices into `weights`. The turns of each backend are spread evenly over it.
pub(super) fn build_round(weights: &[u32]) -> Vec<u32> {
    let unit = weights.iter().copied().fold(0, gcd).max(1);
    let total_weight: u64 = weights.iter().map(|weight| u64::from(weight / unit)).sum();
    let length = total_weight.min(MAX_ROUND_LEN.max(TURNS_PER_BACKEND * weights.len() as u64));

    let mut turns = Vec::new();
    for (index, weight) in (0u32..).zip(weights) {
        let turn_count = (u64::from(weight / unit) * length / total_weight.max(1)).max(1);
        // Cut the round into `turn_count` equal parts, and put one turn in the middle of each.
        for turn in 0..turn_count {
            let position = ((2 * turn + 1) << FRACTION_BITS) / turn_count;
            turns.push((position, index));
        }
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
        assert!(build_round(&[]).is_empty());
        assert_eq!(build_round(&[5, 5, 5]), [0, 1, 2]);
        assert_eq!(build_round(&[30, 20]), [0, 1, 0, 1, 0]);
        let extreme = build_round(&[6_553_500, 1]);
        assert!(extreme.len() == 1024 && extreme.contains(&1));
    }
}
