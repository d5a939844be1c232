//! Counts requests by the class of their status, and by their duration.

use model::api::AccessRecord;
use serde::{Deserialize, Serialize};

/// The names of [`Counts::statuses`].
pub const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];
/// The upper bounds of [`Counts::latencies`], in microseconds. Nodes exchange counts, so these must not change.
pub const LATENCY_BOUNDS_US: [u64; 14] = [
    1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000, 5_000_000,
    10_000_000, 30_000_000,
];

const SWITCHING_PROTOCOLS: u16 = 101;

/// Sums over some requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    pub statuses: [u64; STATUS_CLASSES.len()],
    /// The requests that took longer than the previous bound, and at most as long as this one. The last has no bound.
    pub latencies: [u64; LATENCY_BOUNDS_US.len() + 1],
    /// The total duration of the requests in `latencies`.
    pub duration_us: u64,
}

impl Counts {
    pub(super) fn count(&mut self, record: &AccessRecord) {
        let class = match record.status {
            100..=599 => usize::from(record.status / 100 - 1),
            // The client left before the response began. Caddy logs that as 0 or as 499.
            0..100 => 3,
            600.. => 4,
        };
        self.statuses[class] += 1;

        // A WebSocket is logged when it closes, and its age says nothing about the service's speed.
        if record.status != SWITCHING_PROTOCOLS {
            self.latencies[LATENCY_BOUNDS_US.partition_point(|bound| *bound < record.duration_us)] += 1;
            self.duration_us = self.duration_us.saturating_add(record.duration_us);
        }
    }

    /// Adds `other`, which may come from another node and so hold any number.
    pub(super) fn add(&mut self, other: &Counts) {
        let sums = self.statuses.iter_mut().chain(&mut self.latencies);
        for (sum, count) in sums.zip(other.statuses.iter().chain(&other.latencies)) {
            *sum = sum.saturating_add(*count);
        }
        self.duration_us = self.duration_us.saturating_add(other.duration_us);
    }

    pub(super) fn requests(&self) -> u64 {
        saturating_sum(&self.statuses)
    }

    /// Estimates the duration that the share `quantile` of the requests did not exceed.
    ///
    /// Like Prometheus's `histogram_quantile`, it interpolates within a bucket, and returns at most the last bound.
    pub(super) fn latency_us(&self, quantile: f64) -> Option<u64> {
        let total = saturating_sum(&self.latencies);
        if total == 0 {
            return None;
        }

        let mut rank = quantile * total as f64;
        let mut lower = 0;
        for (upper, count) in LATENCY_BOUNDS_US.into_iter().zip(self.latencies) {
            if rank <= count as f64 {
                return Some(lower + ((upper - lower) as f64 * rank / count as f64).round() as u64);
            }
            rank -= count as f64;
            lower = upper;
        }
        Some(lower)
    }
}

fn saturating_sum(counts: &[u64]) -> u64 {
    counts.iter().copied().fold(0, u64::saturating_add)
}
