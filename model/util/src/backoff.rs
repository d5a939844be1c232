//! Exponential backoff for retry loops. The caller does the waiting, and adds jitter if it needs any.

use std::time::Duration;

/// A sequence of delays that doubles until it reaches a maximum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    next: Duration,
}

impl Backoff {
    /// Starts a sequence with the delay `first`. Doubling stops at `max`.
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            next: first,
        }
    }

    /// Returns how long to wait before the next attempt, and doubles the delay after that.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.next;
        self.next = delay.saturating_mul(2).min(self.max);
        delay
    }

    /// Returns what [`Self::next_delay`] would, without advancing the sequence.
    pub const fn peek(&self) -> Duration {
        self.next
    }

    /// Replaces the next delay. `delay` may exceed the maximum, which applies again afterwards.
    pub fn set_next(&mut self, delay: Duration) {
        self.next = delay;
    }

    /// Starts over with the first delay, typically after a success.
    pub fn reset(&mut self) {
        self.next = self.first;
    }
}

/// Returns `first * factor^earlier_attempts`, but at most `max`.
///
/// This suits a caller that keeps a count of attempts instead of a [`Backoff`], for example on disk.
pub fn exponential_delay(first: Duration, factor: u32, max: Duration, earlier_attempts: u32) -> Duration {
    first.saturating_mul(factor.saturating_pow(earlier_attempts)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_grows_with_the_count_of_attempts_up_to_the_maximum() {
        for (attempts, expected) in [(0, 60), (1, 240), (4, 15_360), (5, 21_600), (u32::MAX, 21_600)] {
            let delay = exponential_delay(Duration::from_secs(60), 4, Duration::from_secs(21_600), attempts);
            assert_eq!(delay.as_secs(), expected);
        }
    }

    #[test]
    fn delays_double_up_to_the_maximum_until_a_reset() {
        for (first, max, expected) in [
            (1, 60, [1, 2, 4, 8]),
            (2, 5, [2, 4, 5, 5]),
            (3, 3, [3; 4]),
            (u64::MAX, u64::MAX, [u64::MAX; 4]),
        ] {
            let mut backoff = Backoff::new(Duration::from_secs(first), Duration::from_secs(max));
            for delay in expected.map(Duration::from_secs) {
                assert_eq!(backoff.peek(), delay);
                assert_eq!(backoff.next_delay(), delay);
            }

            backoff.set_next(Duration::MAX);
            assert_eq!(backoff.next_delay(), Duration::MAX);
            assert_eq!(backoff.next_delay(), Duration::from_secs(max));

            backoff.reset();
            assert_eq!(backoff.next_delay(), Duration::from_secs(first));
        }
    }
}
