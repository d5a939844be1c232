//! Tracks whether a runner, netd-run or another orchestrator, is watching this node's assignments.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use model::{Intent, NodeId, intent::Availability};
use tokio::sync::watch;

/// A runner counts as missing after this long, which exceeds a restart.
pub const MISSED: Duration = Duration::from_secs(10);

/// The status message of a task without a runner.
pub const NOBODY: &str = "netd-run does not run on this node; try: systemctl start netd-run";

/// A shared count of the clients that watch this node's assignments.
#[derive(Debug, Clone)]
pub struct Runners(Arc<watch::Sender<RunnerState>>);

#[derive(Debug, Clone, Copy)]
pub struct RunnerState {
    readers: usize,
    /// When the count fell to 0, or netd started.
    since: Instant,
}

/// Counts as one runner until dropped.
#[derive(Debug)]
pub struct RunnerReader(Runners);

impl Default for Runners {
    fn default() -> Runners {
        let since = Instant::now();
        Runners(Arc::new(watch::Sender::new(RunnerState { readers: 0, since })))
    }
}

impl Runners {
    /// Registers a runner.
    pub fn enter(&self) -> RunnerReader {
        self.0.send_modify(|s| s.readers += 1);
        RunnerReader(self.clone())
    }

    /// Notifies when a runner connects or disconnects.
    pub fn changes(&self) -> watch::Receiver<RunnerState> {
        self.0.subscribe()
    }

    /// Time until the runner counts as missing; zero if it already does. `None` while one is connected.
    pub fn missed_in(&self, now: Instant) -> Option<Duration> {
        let RunnerState { readers, since } = *self.0.borrow();
        (readers == 0).then(|| MISSED.saturating_sub(now.saturating_duration_since(since)))
    }
}

impl Drop for RunnerReader {
    fn drop(&mut self) {
        self.0.0.send_modify(|s| {
            s.readers = s.readers.saturating_sub(1);
            s.since = Instant::now();
        });
    }
}

/// The problem to report for a missing runner. `None` if no service has a command, or this node gets no tasks.
pub fn problem(intent: &Intent, me: NodeId) -> Option<String> {
    let node = intent.nodes.get(&me)?;
    let runs = intent.services.values().any(|s| !s.spec.command.is_empty());
    (runs && node.availability == Availability::Active).then(|| {
        format!(
            "netd-run does not run on {}, so no task starts there; try: systemctl start netd-run, or netctl node pause {me}",
            node.hostname
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runner_is_missed_after_a_while_and_not_during_a_restart() {
        let runners = Runners::default();
        let start = Instant::now();
        assert!(
            runners.missed_in(start).is_some_and(|left| !left.is_zero()),
            "it may be starting"
        );
        assert_eq!(runners.missed_in(start + MISSED), Some(Duration::ZERO));
        let first = runners.enter();
        let second = runners.enter();
        assert_eq!(runners.missed_in(start + MISSED), None);
        drop(first);
        assert_eq!(runners.missed_in(start + MISSED), None);
        drop(second);
        let left = runners.missed_in(Instant::now());
        assert!(left.is_some_and(|left| !left.is_zero()), "{left:?}");
    }
}
