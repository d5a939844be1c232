//! When either end of a stream sends its next ping.

use std::time::{Duration, Instant};

use model::Intent;

use crate::beat;

#[derive(Debug)]
pub struct Heartbeat {
    period: Duration,
    next: Instant,
}

impl Heartbeat {
    /// The first ping is due at once.
    pub fn new(now: Instant, intent: &Intent) -> Heartbeat {
        Heartbeat {
            period: beat(intent),
            next: now,
        }
    }

    /// Restarts if `dispatcher-heartbeat` has changed, since the peer may already apply a shorter timeout.
    pub fn configure(&mut self, now: Instant, intent: &Intent) {
        if self.period != beat(intent) {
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

    pub fn next_timer(&self) -> Instant {
        self.next
    }
}
