//! Paces the polls of a wait, and ends it at its timeout or on Ctrl-C.

use std::time::Duration;

use netd_util::Backoff;
use tokio::time::{Instant, sleep_until};

use crate::interrupt::{self, Grace};

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);
pub(super) const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A deadline with polling backoff.
pub(crate) struct Poller {
    begin: Instant,
    end: Instant,
    backoff: Backoff,
    /// After Ctrl-C, lets the wait tell the user how far the change has come.
    _grace: Grace,
}

impl Poller {
    pub(crate) fn new(timeout: Duration) -> Self {
        interrupt::catch();
        let begin = Instant::now();
        Poller {
            begin,
            end: begin + timeout,
            backoff: Backoff::new(FIRST_POLL_INTERVAL, MAX_POLL_INTERVAL),
            _grace: Grace::begin(),
        }
    }

    /// Restarts the timeout after progress.
    pub(crate) fn extend(&mut self, timeout: Duration) {
        self.end = Instant::now() + timeout;
        self.backoff.reset();
    }

    /// Ensures that at least `least` remains.
    pub(crate) fn grant(&mut self, least: Duration) {
        self.end = self.end.max(Instant::now() + least);
    }

    /// Returns the time waited so far, rounded down to a tenth of a second for messages.
    pub(crate) fn waited(&self) -> Duration {
        let tenths = self.begin.elapsed().as_millis() / 100;
        Duration::from_millis(u64::try_from(tenths).unwrap_or_default() * 100)
    }

    /// Sleeps until the next poll. Returns `false` on timeout or Ctrl-C.
    pub(crate) async fn wait(&mut self) -> bool {
        if Instant::now() >= self.end {
            return false;
        }
        let until = self.end.min(Instant::now() + self.backoff.next_delay());
        tokio::select! {
            biased;
            () = interrupt::until_pressed() => false,
            () = sleep_until(until) => true,
        }
    }
}
