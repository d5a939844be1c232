//! Whether somebody runs this node's tasks: netd-run, or another orchestrator that reads the assignments.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use model::{Intent, NodeId, intent::Availability};
use tokio::sync::watch;

/// A runner that is away for longer is missed. A restart takes less.
pub const MISSED: Duration = Duration::from_secs(10);

/// What people read of a task that nobody looks after.
pub const NOBODY: &str = "netd-run does not run on this node; try: systemctl start netd-run";

/// The readers of this node's assignments. Clones are the same.
#[derive(Debug, Clone)]
pub struct Runners(Arc<watch::Sender<RunnerState>>);

/// How many read.
#[derive(Debug, Clone, Copy)]
pub struct RunnerState {
    readers: usize,
    /// When the number was 0 first, or netd started.
    since: Instant,
}

/// A reader, for as long as it reads.
#[derive(Debug)]
pub struct RunnerReader(Runners);

impl Default for Runners {
    fn default() -> Runners {
        let since = Instant::now();
        Runners(Arc::new(watch::Sender::new(RunnerState { readers: 0, since })))
    }
}

impl Runners {
    /// One more reads.
    pub fn enter(&self) -> RunnerReader {
        self.0.send_modify(|s| s.readers += 1);
        RunnerReader(self.clone())
    }

    /// Tells when one comes or goes.
    pub fn changes(&self) -> watch::Receiver<RunnerState> {
        self.0.subscribe()
    }

    /// How long until a runner is missed; zero: it is. `None`: one reads.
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

/// What is wrong with a node on which no runner runs. A cluster whose services have no commands needs none, and neither
/// does a node that is given no tasks.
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
