//! Checks that new tasks stay up. A task that is ready briefly and then exits counts as failed.

use std::{collections::BTreeMap, time::Duration};

use model::{
    EndpointId, NodeId,
    api::{ServiceView, TaskState, TaskView},
    spec::Condition,
};
use tokio::time::Instant;

/// Maximum number of failures to list.
const NAMED: usize = 3;

/// The history of a service's tasks while a command waits for them.
#[derive(Debug, Default)]
pub(crate) struct WatchedTasks {
    tasks: BTreeMap<(NodeId, EndpointId), TaskHistory>,
    looked: bool,
}

#[derive(Debug)]
struct TaskHistory {
    restarts: u32,
    /// When the task was first seen ready.
    ready: Option<Instant>,
    /// The task had already run long enough when the wait began.
    old: bool,
}

/// Whether the tasks stay up.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stability {
    /// All ready tasks survived the monitoring period.
    Stable,
    /// The remaining monitoring time.
    Watching(Duration),
    /// The reason for the failure.
    Crashing(String),
}

impl WatchedTasks {
    /// Records one poll of a service.
    pub(crate) fn record(&mut self, now: Instant, service: &ServiceView, tasks: &[TaskView]) -> Stability {
        let spec = &service.service.spec;
        let time = spec.update.monitor(false).whole;
        let in_use = |t: &TaskView| {
            let mut own = service
                .backends
                .iter()
                .filter(|b| b.unit(&service.name) == (t.node, t.id.clone()));
            own.next().is_some_and(|b| b.in_use) && own.all(|b| b.in_use)
        };
        let (mut failed, mut left, mut wanted) = (Vec::new(), Duration::ZERO, 0u64);
        for t in tasks.iter().filter(|t| t.desired) {
            wanted += 1;
            let runs = t.state == TaskState::Running;
            let first = !self.looked;
            let known = self.tasks.entry((t.node, t.id.clone())).or_insert_with(|| TaskHistory {
                restarts: t.restarts,
                ready: None,
                old: first && runs && Duration::from_secs(t.since_s) >= time,
            });
            let ended = t.state.is_failure() || t.restarts > known.restarts;
            let last = t.state.is_failure() && spec.restart.condition == Condition::None;
            if last || (ended && (known.ready.is_some() || known.old)) {
                failed.push(format!("{} on {}: {}", t.id, t.hostname, why(t, tasks)));
                continue;
            }
            known.restarts = t.restarts;
            if known.old {
                continue;
            }
            if runs && in_use(t) {
                let since = *known.ready.get_or_insert(now);
                left = left.max(time.saturating_sub(now.saturating_duration_since(since)));
            } else if t.state != TaskState::Complete {
                // Waiting for readiness is the caller's job.
                known.ready = None;
            }
        }
        self.looked = true;
        let allowed = wanted * u64::from(spec.update.max_failure_permille);
        if failed.len() as u64 * 1000 > allowed {
            let all = failed.len();
            failed.truncate(NAMED);
            let more = match all - failed.len() {
                0 => String::new(),
                n => format!("; and {n} more"),
            };
            return Stability::Crashing(format!("{}{more}", failed.join("; ")));
        }
        match left.is_zero() {
            true => Stability::Stable,
            false => Stability::Watching(left),
        }
    }
}

/// Describes how a task exited. For a restarted task, uses the last exit in its slot's history.
fn why(t: &TaskView, tasks: &[TaskView]) -> String {
    let ended = |o: &&TaskView| !o.desired && o.id == t.id && o.state.is_failure() && !o.message.is_empty();
    match t.state.is_failure() {
        true if !t.message.is_empty() => t.message.clone(),
        _ => match tasks.iter().find(ended) {
            Some(o) => o.message.clone(),
            None => "it exited and was restarted".to_owned(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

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

    fn after(s: u64, from: Instant) -> Instant {
        from + Duration::from_secs(s)
    }

    #[test]
    fn new_tasks_are_watched_and_old_ones_are_not() {
        let ((service, mut tasks), now) = (ready(), Instant::now());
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
        let now = Instant::now();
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
            let Stability::Crashing(why) = w.record(after(2, now), &service, &tasks) else {
                panic!("{runs_again}");
            };
            assert!(why.contains("web.1 on alpha: exit status 1"), "{why}");
        }
    }

    #[test]
    fn what_was_not_ready_yet_may_try_again_and_a_job_may_end() {
        let ((mut service, mut tasks), now) = (ready(), Instant::now());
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
            Stability::Crashing(_)
        ));
    }
}
