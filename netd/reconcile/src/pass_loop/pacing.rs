//! Delays passes a little, so that changes which come close together share one.

use std::time::Duration;

/// Delay before a pass, so that a burst of changes costs one plan.
pub(super) const DEBOUNCE: Duration = Duration::from_millis(3);
/// A changed row or endpoint gets its pass at once, if the last pass ended this long ago.
const QUIET_PERIOD: Duration = Duration::from_millis(10);
/// A pass for this node's endpoints visits some lists of all of them. So the next pass waits this long for each
/// endpoint, up to the limit, and the tasks that start or stop meanwhile share it.
const PAUSE_PER_ENDPOINT: Duration = Duration::from_micros(100);
const PAUSE_LIMIT: Duration = Duration::from_millis(100);

/// The delay before the pass for a changed row or endpoint. A resync always waits, since kernel events come in bursts.
pub(super) fn debounce_delay(since_last_pass: Duration, resyncs: bool) -> Duration {
    if since_last_pass >= QUIET_PERIOD && !resyncs {
        Duration::ZERO
    } else {
        DEBOUNCE
    }
}

/// The pause after a pass in which some of this node's endpoints have changed.
pub(super) fn pause_after_local_change(endpoint_count: usize) -> Duration {
    PAUSE_LIMIT.min(PAUSE_PER_ENDPOINT * endpoint_count as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_change_after_a_quiet_time_skips_the_gathering() {
        assert_eq!(debounce_delay(QUIET_PERIOD, false), Duration::ZERO);
        assert_eq!(debounce_delay(QUIET_PERIOD / 2, false), DEBOUNCE);
        assert_eq!(debounce_delay(QUIET_PERIOD, true), DEBOUNCE);
    }

    #[test]
    fn the_pause_grows_with_the_node_up_to_its_limit() {
        for (endpoint_count, pause_ms) in [(0, 0), (10, 1), (500, 50), (1000, 100), (4000, 100)] {
            assert_eq!(
                pause_after_local_change(endpoint_count),
                Duration::from_millis(pause_ms)
            );
        }
    }
}
