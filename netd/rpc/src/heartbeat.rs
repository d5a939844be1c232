//! Schedules the pings on the stream between a node and a manager. Both ends send them, and close a stream that has
//! been silent for [`MISSED`](crate::MISSED) intervals.

use std::time::{Duration, Instant};

use model::Intent;

use crate::heartbeat_interval;

/// The ping timer of one end. Its period is the cluster's setting `dispatcher-heartbeat`.
#[derive(Debug)]
pub struct Heartbeat {
    period: Duration,
    next: Instant,
}

impl Heartbeat {
    /// Creates a timer whose first ping is due at once.
    pub fn new(now: Instant, intent: &Intent) -> Heartbeat {
        Heartbeat {
            period: heartbeat_interval(intent),
            next: now,
        }
    }

    /// Restarts if `dispatcher-heartbeat` has changed, since the peer may already apply a shorter timeout.
    pub fn configure(&mut self, now: Instant, intent: &Intent) {
        if self.period != heartbeat_interval(intent) {
            *self = Heartbeat::new(now, intent);
        }
    }

    /// Returns whether a ping is due, and if so schedules the next one.
    pub fn tick(&mut self, now: Instant) -> bool {
        let due = self.next <= now;
        if due {
            self.next += self.period;
        }
        due
    }

    /// Returns when [`Self::tick`] must be called next.
    pub fn next_timer(&self) -> Instant {
        self.next
    }
}
