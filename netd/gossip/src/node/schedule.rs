//! The timers of gossip, apart from those of SWIM and of pings.
//!
//! Two jobs are periodic: housekeeping, and the comparison of rows with a peer (anti-entropy). Three follow a
//! change and are rate-limited: sending rows, publishing facts to the daemon, and saving to disk.

use std::time::Duration;

use rand::{RngExt, rngs::StdRng};

/// Interval between comparisons, reduced by a random jitter of up to half.
const COMPARISON_INTERVAL: Duration = Duration::from_millis(1500);
/// Every nth comparison goes to a node that seems dead, so that a partitioned cluster reunites.
const MISSING_PEER_PERIOD: u64 = 4;
/// Interval between checks for expired and missing entries.
const HOUSEKEEPING_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before saving a change. Short, because a killed daemon resumes from disk and, without peers, withdraws
/// whatever is missing there.
const SAVE_DELAY: Duration = Duration::from_millis(20);
/// Minimum interval between saves while changes continue.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(250);
/// The rate at which a save's size lengthens that interval, so that a large, busy table does not load the disk.
const SAVED_BYTES_PER_MS: usize = 1024;
/// Pause between bursts of row updates.
const BURST_INTERVAL: Duration = Duration::from_millis(2);
/// The pause after publishing grows by 1 ms for this many nodes, so that a large cluster batches its changes.
const NODES_PER_MS: usize = 150;
const MAX_PUBLISH_PAUSE: Duration = Duration::from_millis(30);

/// The deadlines of gossip's jobs. Each `take_` method returns whether its job is due, and if so resets the timer.
#[derive(Debug)]
pub(super) struct Schedule {
    housekeeping_at: Duration,
    compare_at: Duration,
    comparisons: u64,
    save_at: Option<Duration>,
    no_save_before: Duration,
    next_burst_at: Option<Duration>,
    publish_at: Option<Duration>,
    no_publish_before: Duration,
}

impl Schedule {
    pub(super) fn new(now: Duration) -> Schedule {
        Schedule {
            housekeeping_at: now,
            compare_at: now,
            comparisons: 0,
            save_at: None,
            no_save_before: now,
            next_burst_at: None,
            publish_at: None,
            no_publish_before: now,
        }
    }

    /// Returns the earliest deadline.
    pub(super) fn next(&self) -> Duration {
        let periodic = self.housekeeping_at.min(self.compare_at);
        [self.save_at, self.next_burst_at, self.publish_at]
            .into_iter()
            .flatten()
            .fold(periodic, Duration::min)
    }

    pub(super) fn take_housekeeping(&mut self, now: Duration) -> bool {
        let due = now >= self.housekeeping_at;
        if due {
            self.housekeeping_at = now + HOUSEKEEPING_INTERVAL;
        }
        due
    }

    pub(super) fn take_comparison(&mut self, now: Duration, rng: &mut StdRng) -> bool {
        let due = now >= self.compare_at;
        if due {
            self.compare_at = now + rng.random_range(COMPARISON_INTERVAL / 2..COMPARISON_INTERVAL);
            self.comparisons += 1;
        }
        due
    }

    /// Makes a comparison with a living member due.
    pub(super) fn compare_again(&mut self, now: Duration) {
        self.compare_at = now;
        self.comparisons = 0;
    }

    /// Whether the current comparison should go to a node that seems dead.
    pub(super) fn prefers_missing_peer(&self) -> bool {
        self.comparisons.is_multiple_of(MISSING_PEER_PERIOD)
    }

    /// Whether to publish now, in a cluster of `nodes` nodes. The first change after a quiet time is due at once.
    pub(super) fn take_publication(&mut self, now: Duration, has_changes: bool, nodes: usize) -> bool {
        self.publish_at = has_changes.then_some(self.no_publish_before);
        let due = self.publish_at.take_if(|at| now >= *at).is_some();
        if due {
            let pause = Duration::from_millis((nodes / NODES_PER_MS) as u64);
            self.no_publish_before = now + pause.min(MAX_PUBLISH_PAUSE);
        }
        due
    }

    /// Whether to save now. The first call with `unsaved` starts the timer.
    pub(super) fn take_save(&mut self, now: Duration, unsaved: bool) -> bool {
        if unsaved {
            self.save_at.get_or_insert((now + SAVE_DELAY).max(self.no_save_before));
        }
        self.save_at.take_if(|at| now >= *at).is_some()
    }

    /// Records a save of `bytes` bytes, which delays the next one.
    pub(super) fn record_save(&mut self, now: Duration, bytes: usize) {
        let millis = u64::try_from(bytes / SAVED_BYTES_PER_MS).unwrap_or(u64::MAX);
        self.no_save_before = now + MIN_SAVE_INTERVAL + Duration::from_millis(millis);
    }

    /// Records a burst of row datagrams, and schedules another if rows are left.
    pub(super) fn record_burst(&mut self, now: Duration, has_more_rows: bool) {
        self.next_burst_at = has_more_rows.then(|| now + BURST_INTERVAL);
    }
}
