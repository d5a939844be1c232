//! Paces the polls of a wait, and ends it at its timeout or on Ctrl-C.

use std::time::Duration;

use netd_deployments::waits::MAX_POLL_INTERVAL;
use netd_util::Backoff;
use tokio::time::{Instant, sleep_until};

use crate::interrupt::{self, Grace};

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(50);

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

    /// Moves the end to `deadline` after the beginning, unless it is later already.
    pub(crate) fn postpone(&mut self, deadline: Duration) {
        self.end = self.end.max(self.begin + deadline);
    }

    pub(crate) fn waited(&self) -> Duration {
        self.begin.elapsed()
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
