//! The timers of gossip, apart from those of SWIM and of pings.

use std::time::Duration;

use rand::{RngExt, rngs::StdRng};

/// Interval between comparisons, reduced by a random jitter of up to half.
const SYNC_EVERY: Duration = Duration::from_millis(1500);
/// Every nth comparison goes to a node that seems dead, so that a partitioned cluster reunites.
const FAR_EACH: u64 = 4;
/// Interval between checks for expired and missing entries.
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// Delay before saving a change. Short, because a killed daemon resumes from disk and, without peers, withdraws
/// whatever is missing there.
const SAVED_IN: Duration = Duration::from_millis(20);
/// Minimum interval between saves while changes continue.
const SAVED_APART: Duration = Duration::from_millis(250);
/// Each this many bytes add 1 ms to that interval, so that a large, busy table does not load the disk.
const SAVED_RATE: usize = 1024;
/// Pause between bursts of row updates.
const PACE: Duration = Duration::from_millis(2);
/// Each so many nodes add a millisecond to the pause after new facts, up to the limit. Changes then share an update.
const NODES_PER_MS: usize = 150;
const PUBLISHED_APART_LIMIT: Duration = Duration::from_millis(30);

/// Each `take_` method returns whether its job is due, and if so resets the timer.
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
            self.housekeeping_at = now + HOUSEKEEPING;
        }
        due
    }

    pub(super) fn take_comparison(&mut self, now: Duration, rng: &mut StdRng) -> bool {
        let due = now >= self.compare_at;
        if due {
            self.compare_at = now + rng.random_range(SYNC_EVERY / 2..SYNC_EVERY);
            self.comparisons += 1;
        }
        due
    }

    /// Makes a comparison with a living member due.
    pub(super) fn compare_again(&mut self, now: Duration) {
        (self.compare_at, self.comparisons) = (now, 0);
    }

    /// Whether the current comparison should go to a node that seems dead.
    pub(super) fn is_far_turn(&self) -> bool {
        self.comparisons.is_multiple_of(FAR_EACH)
    }

    /// The first change after a quiet time is due at once.
    pub(super) fn take_publication(&mut self, now: Duration, has_news: bool, nodes: usize) -> bool {
        self.publish_at = has_news.then_some(self.no_publish_before);
        let due = self.publish_at.take_if(|at| now >= *at).is_some();
        if due {
            self.no_publish_before =
                now + Duration::from_millis((nodes / NODES_PER_MS) as u64).min(PUBLISHED_APART_LIMIT);
        }
        due
    }

    /// The first call with `unsaved` starts the timer.
    pub(super) fn take_save(&mut self, now: Duration, unsaved: bool) -> bool {
        if unsaved {
            self.save_at.get_or_insert((now + SAVED_IN).max(self.no_save_before));
        }
        self.save_at.take_if(|at| now >= *at).is_some()
    }

    pub(super) fn saved(&mut self, now: Duration, bytes: usize) {
        let millis = u64::try_from(bytes / SAVED_RATE).unwrap_or(u64::MAX);
        self.no_save_before = now + SAVED_APART + Duration::from_millis(millis);
    }

    pub(super) fn sent_burst(&mut self, now: Duration, more_waits: bool) {
        self.next_burst_at = more_waits.then(|| now + PACE);
    }
}
