//! Delays a pass when the data-path address disappears. A new address usually arrives sooner than a pass for the old
//! one would finish.

use std::time::{Duration, Instant};

/// Longest wait for a new address.
const GRACE: Duration = Duration::from_millis(500);

/// Whether a device of this host has the data-path address.
#[derive(Debug, Default)]
pub(crate) struct AddressGrace {
    /// The address was present at the last write.
    was_present: bool,
    /// When the address was first seen missing.
    missing_since: Option<Instant>,
}

impl AddressGrace {
    /// Records whether the address is present. Returns the maximum time to hold off writes, if any. No polling is
    /// needed, because the kernel reports new addresses.
    pub(crate) fn hold_off(&mut self, is_present: bool, now: Instant) -> Option<Duration> {
        if !is_present && self.was_present {
            let missing_since = *self.missing_since.get_or_insert(now);
            let left = GRACE.saturating_sub(now.saturating_duration_since(missing_since));
            if !left.is_zero() {
                return Some(left);
            }
        }
        *self = AddressGrace {
            was_present: is_present,
            missing_since: None,
        };
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn an_address_that_goes_is_waited_for_once_and_not_for_ever() {
        let begin = Instant::now();
        let mut grace = AddressGrace::default();
        assert_eq!(grace.hold_off(false, begin), None, "it was never here");
        assert_eq!(grace.hold_off(true, begin), None);
        // Further passes do not extend the deadline.
        assert_eq!(grace.hold_off(false, begin + 100 * MS), Some(500 * MS));
        assert_eq!(grace.hold_off(false, begin + 300 * MS), Some(300 * MS));
        assert_eq!(grace.hold_off(false, begin + 599 * MS), Some(MS));
        assert_eq!(grace.hold_off(false, begin + 600 * MS), None, "it goes on as it is");
        assert_eq!(grace.hold_off(false, begin + 700 * MS), None);
        // Each new absence gets a full grace period.
        assert_eq!(grace.hold_off(true, begin + 800 * MS), None);
        assert_eq!(grace.hold_off(false, begin + 900 * MS), Some(500 * MS));
        assert_eq!(grace.hold_off(true, begin + 950 * MS), None);
        assert_eq!(grace.hold_off(false, begin + 1000 * MS), Some(500 * MS));
    }
}
