//! Tracks which runners, netd-run or others, are watching this node's assignments.
//!
//! A *runner* starts this node's tasks. It holds an API request open to watch its *assignments*, the tasks that
//! it should run. A runner without such a request is reported as missing after a grace period.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use model::{
    Name, ServiceSpec,
    api::EngineDescription,
    problem::{Cause, Problem},
    reasons::problem_lines,
};
use netd_support::sync::watch;

/// A runner counts as missing after this long, which exceeds a restart.
pub const MISSING_AFTER: Duration = Duration::from_secs(10);

/// Most problems kept for a runner, and most characters of each.
const MAX_PROBLEMS: usize = 8;
const MAX_PROBLEM_LENGTH: usize = 500;

/// As in a service's specification: `None` is netd-run.
pub type RunnerName = Option<Name>;

/// Formats a runner's name for messages.
pub(crate) fn runner_label(runner: &RunnerName) -> String {
    runner.as_ref().map_or_else(
        || ServiceSpec::DEFAULT_RUNNER.to_owned(),
        |name| format!("runner {name}"),
    )
}

/// The remedy for a missing runner.
pub(crate) fn missing_runner_hint(runner: &RunnerName) -> &'static str {
    match runner {
        None => "systemctl start netd-run",
        Some(_) => "start it, or keep its services off this node with --constraint",
    }
}

/// A shared count of the clients that watch this node's assignments, by runner.
#[derive(Debug, Clone)]
pub struct Runners {
    states: Arc<watch::Sender<BTreeMap<RunnerName, RunnerState>>>,
    engine: Arc<watch::Sender<Option<EngineDescription>>>,
    /// Until then, any runner may still be reconnecting after netd's start.
    first_deadline: Instant,
}

#[derive(Debug, Clone)]
pub(crate) struct RunnerState {
    problems: Vec<Problem>,
    connections: usize,
    /// When the runner starts to count as missing, if it has no connection.
    deadline: Instant,
}

impl RunnerState {
    fn is_missing(&self, now: Instant) -> bool {
        self.connections == 0 && self.deadline <= now
    }
}

/// Counts as one connection of a runner until it is dropped.
#[derive(Debug)]
pub struct RunnerGuard {
    runners: Runners,
    name: RunnerName,
}

impl Default for Runners {
    fn default() -> Runners {
        Runners {
            states: Arc::new(watch::Sender::new(BTreeMap::new())),
            engine: Arc::default(),
            first_deadline: Instant::now() + MISSING_AFTER,
        }
    }
}

impl Runners {
    /// Registers a runner.
    pub fn register(&self, runner: RunnerName) -> RunnerGuard {
        let now = Instant::now();
        self.states.send_modify(|states| {
            states.retain(|_, state| !state.is_missing(now));
            let new = RunnerState {
                problems: Vec::new(),
                connections: 0,
                deadline: now,
            };
            states.entry(runner.clone()).or_insert(new).connections += 1;
        });
        RunnerGuard {
            runners: self.clone(),
            name: runner,
        }
    }

    /// Replaces a runner's own problems. Does nothing unless the runner is connected.
    pub fn set_problems(&self, runner: &RunnerName, lines: &[String]) {
        let truncated = lines.iter().take(MAX_PROBLEMS);
        let truncated: Vec<Problem> = truncated
            .map(|line| problem_lines::decode_line(&format!("{line:.MAX_PROBLEM_LENGTH$}")))
            .collect();
        self.states.send_if_modified(|states| match states.get_mut(runner) {
            Some(state) if state.connections > 0 && state.problems != truncated => {
                state.problems = truncated;
                true
            }
            _ => false,
        });
    }

    /// Replaces the description of this node's Docker engine.
    pub fn set_engine(&self, engine: EngineDescription) {
        if self.engine.send_replace(Some(engine.clone())) != Some(engine) {
            // Wake the subscribers of `changes`.
            self.states.send_modify(|_| {});
        }
    }

    pub(crate) fn engine(&self) -> Option<EngineDescription> {
        self.engine.borrow().clone()
    }

    pub fn any_connected(&self) -> bool {
        self.states.borrow().values().any(|state| state.connections > 0)
    }

    /// Whether a runner with a name of its own is connected, or may be restarting.
    pub(crate) fn has_other_than_netd_run(&self) -> bool {
        let states = self.states.borrow();
        let mut named = states.iter().filter(|(runner, _)| runner.is_some());
        named.any(|(_, state)| !state.is_missing(Instant::now()))
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let states = self.states.borrow();
        let all = states.values().flat_map(|state| &state.problems);
        all.map(|problem| problem.clone().caused_by(Cause::Runner)).collect()
    }

    /// Notifies when a runner connects, disconnects, has other problems or describes another engine.
    pub(crate) fn changes(&self) -> watch::Receiver<BTreeMap<RunnerName, RunnerState>> {
        self.states.subscribe()
    }

    pub(crate) fn is_missing(&self, runner: &RunnerName, now: Instant) -> bool {
        self.first_deadline <= now
            && self
                .states
                .borrow()
                .get(runner)
                .is_none_or(|state| state.is_missing(now))
    }

    /// The runners that are not missing. Returns `None` while no runner counts as missing.
    pub(crate) fn present(&self, now: Instant) -> Option<BTreeSet<RunnerName>> {
        let states = self.states.borrow();
        let present = states.iter().filter(|(_, state)| !state.is_missing(now));
        (self.first_deadline <= now).then(|| present.map(|(runner, _)| runner.clone()).collect())
    }

    pub(crate) fn all_missing(&self, now: Instant) -> bool {
        self.first_deadline <= now && self.states.borrow().values().all(|state| state.is_missing(now))
    }

    /// The next time at which a runner may go missing.
    pub(crate) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let states = self.states.borrow();
        let deadlines = states
            .values()
            .filter(|state| state.connections == 0)
            .map(|state| state.deadline);
        deadlines.chain([self.first_deadline]).filter(|at| *at > now).min()
    }
}

impl Drop for RunnerGuard {
    fn drop(&mut self) {
        self.runners.states.send_modify(|states| {
            if let Some(state) = states.get_mut(&self.name) {
                state.connections = state.connections.saturating_sub(1);
                state.problems.clear();
                state.deadline = Instant::now() + MISSING_AFTER;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_problems_of_a_runner_end_when_it_goes() {
        let runners = Runners::default();
        let runner = runners.register(None);
        runners.set_problems(&None, &["its own".into()]);
        assert_eq!(model::problem::error_lines(&runners.problems()), ["its own"]);

        drop(runner);
        assert!(runners.problems().is_empty());
    }

    #[test]
    fn a_runner_is_missed_by_name_after_a_while_and_not_during_a_restart() {
        let (runners, vm) = (Runners::default(), Some("vm".parse().unwrap()));
        assert!(!runners.is_missing(&vm, Instant::now()), "it may be starting");
        let later = Instant::now() + MISSING_AFTER;
        assert!(runners.is_missing(&vm, later) && runners.all_missing(later));
        let (first, second) = (runners.register(vm.clone()), runners.register(vm.clone()));
        assert!(runners.is_missing(&None, later) && !runners.all_missing(later));
        drop(first);
        assert!(!runners.is_missing(&vm, later + MISSING_AFTER));
        drop(second);
        assert!(!runners.is_missing(&vm, later), "it may be restarting");
        assert!(runners.is_missing(&vm, runners.next_deadline(later).unwrap()));
    }
}
