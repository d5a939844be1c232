//! Reads the wall clock as Unix time. A time before 1970 counts as zero.
//!
//! The wall clock can jump, so measure intervals with [`std::time::Instant`] instead.

use std::time::{Duration, SystemTime};

/// Converts `time` to Unix time, without reading the clock.
pub fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

/// Returns the current Unix time.
pub fn unix_time() -> Duration {
    since_epoch(SystemTime::now())
}

/// Returns the current Unix time in seconds.
pub fn unix_secs() -> u64 {
    unix_time().as_secs()
}

/// Returns the current Unix time in milliseconds.
pub fn unix_ms() -> u64 {
    u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX)
}

/// Returns the current Unix time in nanoseconds.
pub fn unix_nanos() -> u64 {
    u64::try_from(unix_time().as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_before_1970_count_as_zero() {
        let offset = Duration::from_millis(1500);
        for (time, expected) in [
            (SystemTime::UNIX_EPOCH - offset, Duration::ZERO),
            (SystemTime::UNIX_EPOCH, Duration::ZERO),
            (SystemTime::UNIX_EPOCH + offset, offset),
        ] {
            assert_eq!(since_epoch(time), expected);
        }
    }
}
