//! Detects crash loops while somebody waits for a service.
//!
//! A task that is ready briefly and then exits must not count as a success. So a wait for steady tasks
//! records each poll here, until every new task has been ready for the service's monitoring period
//! (`--update-monitor`).

use std::{collections::BTreeMap, time::Duration};

use model::{
    EndpointId, NodeId,
    api::{ServiceView, TaskState, TaskView},
    reasons::TaskReason,
    spec::Condition,
};

use super::readiness::endpoints_in_use;

/// Maximum number of failures to list.
const MAX_LISTED_FAILURES: usize = 3;

/// The history of a service's tasks during a wait.
#[derive(Debug, Default)]
pub(super) struct WatchedTasks {
    tasks: BTreeMap<(NodeId, EndpointId), TaskHistory>,
    has_polled: bool,
}

#[derive(Debug)]
struct TaskHistory {
    restarts: u32,
    /// When the task was first seen ready.
    ready_since: Option<Duration>,
    /// The task had already run long enough when the wait began.
    was_stable: bool,
}

impl TaskHistory {
    /// Whether the task counts as a failure.
    ///
    /// A task that exits before it was ever ready may still succeed at a restart, so it counts only if none follows.
    fn has_crashed(&self, task: &TaskView, restart: Condition) -> bool {
        // A task can exit and restart between two polls. Only its counter shows that.
        let has_exited = task.state.is_failure() || task.restarts > self.restarts;
        let was_up = self.ready_since.is_some() || self.was_stable;
        let has_failed_for_good = task.state.is_failure() && restart == Condition::None;
        has_failed_for_good || (has_exited && was_up)
    }
}

/// Whether the tasks stay up.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stability {
    /// All ready tasks survived the monitoring period.
    Stable,
    /// The remaining monitoring time.
    Watching(Duration),
    /// More tasks have exited than the service tolerates.
    Crashing {
        why: String,
        /// One of the tasks that `why` lists exited with status 0.
        exited_successfully: bool,
    },
}

impl WatchedTasks {
    /// Records one poll of a service. `now` is the time since the wait began.
    pub(super) fn record(&mut self, now: Duration, service: &ServiceView, tasks: &[TaskView]) -> Stability {
        let spec = &service.service.spec;
        let is_rollback = false;
        let monitor_period = spec.update.monitor(is_rollback).whole;
        let mut failed = Vec::new();
        let mut remaining = Duration::ZERO;
        let mut wanted = 0u64;
        let in_use = endpoints_in_use(service);

        for task in tasks.iter().filter(|task| task.desired) {
            wanted += 1;
            // A slot that was given up and is wanted again first finishes its stop. The restart that follows is no
            // crash, and the new task begins a history of its own.
            if task.has_reason(TaskReason::Draining) {
                self.tasks.remove(&(task.node, task.id.clone()));
                continue;
            }

            let runs = task.state == TaskState::Running;
            let is_first_poll = !self.has_polled;
            let history = self
                .tasks
                .entry((task.node, task.id.clone()))
                .or_insert_with(|| TaskHistory {
                    restarts: task.restarts,
                    ready_since: None,
                    was_stable: is_first_poll && runs && Duration::from_secs(task.since_s) >= monitor_period,
                });

            if history.has_crashed(task, spec.restart.condition) {
                failed.push(task);
                continue;
            }

            history.restarts = task.restarts;
            if history.was_stable {
                continue;
            }
            if runs && in_use.get(&(task.node, task.id.clone())) == Some(&true) {
                let since = *history.ready_since.get_or_insert(now);
                remaining = remaining.max(monitor_period.saturating_sub(now.saturating_sub(since)));
            } else if task.state != TaskState::Complete {
                // The task's period starts anew once it is ready. The caller waits for that, so it adds no time here.
                history.ready_since = None;
            }
        }
        self.has_polled = true;

        let tolerated_permille = wanted * u64::from(spec.update.max_failure_permille);
        if failed.len() as u64 * 1000 > tolerated_permille {
            return describe_crashes(&failed, tasks);
        }

        if remaining.is_zero() {
            Stability::Stable
        } else {
            Stability::Watching(remaining)
        }
    }
}

/// Builds a [`Stability::Crashing`] that says how the first of the `failed` tasks have exited.
fn describe_crashes(failed: &[&TaskView], tasks: &[TaskView]) -> Stability {
    let mut parts = Vec::new();
    let mut exited_successfully = false;
    for task in failed.iter().take(MAX_LISTED_FAILURES) {
        let exit = last_exit(task, tasks);
        exited_successfully |= exit.is_some_and(|exit| exit.has_reason(TaskReason::ExitedSuccessfully));
        let message = exit.map_or("it exited and was restarted", |exit| &exit.message);
        parts.push(format!("{} on {}: {message}", task.id, task.hostname));
    }
    if failed.len() > MAX_LISTED_FAILURES {
        parts.push(format!("and {} more", failed.len() - MAX_LISTED_FAILURES));
    }

    Stability::Crashing {
        why: parts.join("; "),
        exited_successfully,
    }
}

/// Finds the entry that says how a task exited. For a restarted task, that is the last exit in its slot's history.
fn last_exit<'a>(task: &'a TaskView, tasks: &'a [TaskView]) -> Option<&'a TaskView> {
    let explains_failure = |task: &TaskView| task.state.is_failure() && !task.message.is_empty();
    if explains_failure(task) {
        return Some(task);
    }

    tasks
        .iter()
        .find(|former| !former.desired && former.id == task.id && explains_failure(former))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::waits::fixture;

    fn ready() -> (ServiceView, Vec<TaskView>) {
        let mut service = fixture::service();
        service.backends.iter_mut().for_each(|b| b.in_use = true);
        let mut tasks = fixture::tasks();
        tasks.retain(|t| t.desired);
        for t in &mut tasks {
            (t.state, t.since_s, t.restarts) = (TaskState::Running, 0, 0);
        }
        (service, tasks)
    }

    fn after(s: u64, from: Duration) -> Duration {
        from + Duration::from_secs(s)
    }

    #[test]
    fn new_tasks_are_watched_and_old_ones_are_not() {
        let ((service, mut tasks), now) = (ready(), Duration::ZERO);
        let mut w = WatchedTasks::default();
        assert_eq!(
            w.record(now, &service, &tasks),
            Stability::Watching(Duration::from_secs(5))
        );
        assert_eq!(
            w.record(after(3, now), &service, &tasks),
            Stability::Watching(Duration::from_secs(2))
        );
        assert_eq!(w.record(after(5, now), &service, &tasks), Stability::Stable);
        tasks.iter_mut().for_each(|t| t.since_s = 5);
        assert_eq!(WatchedTasks::default().record(now, &service, &tasks), Stability::Stable);
    }

    #[test]
    fn a_crash_loop_is_seen_whatever_the_moment() {
        let now = Duration::ZERO;
        for runs_again in [false, true] {
            let (service, mut tasks) = ready();
            let mut w = WatchedTasks::default();
            w.record(now, &service, &tasks);
            let mut end = tasks[0].clone();
            end.state = TaskState::Failed;
            end.message = "exit status 1, next try in 0.1 s".into();
            if runs_again {
                end.desired = false;
                tasks[0].restarts = 1;
                tasks.push(end);
            } else {
                tasks[0] = end;
            }
            let Stability::Crashing { why, .. } = w.record(after(2, now), &service, &tasks) else {
                panic!("{runs_again}");
            };
            assert!(why.contains("web.1 on alpha: exit status 1"), "{why}");
        }
    }

    #[test]
    fn a_task_that_stops_on_order_has_not_crashed_but_its_successor_may() {
        let (service, mut tasks) = ready();
        let now = Duration::ZERO;
        let mut watched = WatchedTasks::default();
        tasks[0].since_s = 60;
        tasks[0].reason = Some(TaskReason::Draining);
        watched.record(now, &service, &tasks);

        tasks[0].since_s = 0;
        tasks[0].reason = None;
        tasks[0].restarts = 1;
        assert_eq!(
            watched.record(after(8, now), &service, &tasks),
            Stability::Watching(Duration::from_secs(5))
        );

        tasks[0].restarts = 2;
        let stability = watched.record(after(9, now), &service, &tasks);
        assert!(matches!(stability, Stability::Crashing { .. }), "{stability:?}");
    }

    #[test]
    fn what_was_not_ready_yet_may_try_again_and_a_job_may_end() {
        let ((mut service, mut tasks), now) = (ready(), Duration::ZERO);
        let mut w = WatchedTasks::default();
        tasks[0].state = TaskState::Failed;
        assert!(matches!(w.record(now, &service, &tasks), Stability::Watching(_)));
        // One job succeeded; the other failed and is not retried.
        tasks[0].state = TaskState::Complete;
        assert_eq!(w.record(after(5, now), &service, &tasks), Stability::Stable);
        service.service.spec.restart.condition = Condition::None;
        tasks[0].state = TaskState::Failed;
        assert!(matches!(
            WatchedTasks::default().record(now, &service, &tasks),
            Stability::Crashing { .. }
        ));
    }
}
