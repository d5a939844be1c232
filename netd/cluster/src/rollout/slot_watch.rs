//! Watches the new task of one slot (replica) during a rolling update, and decides whether it has failed.
//!
//! A task fails if it exits with an error, restarts, or is not ready by a deadline. A slot's restart count includes
//! its earlier tasks, so much of this module finds the count from which on a restart is the update's fault.

use std::time::Duration;

use model::{NodeId, api::TaskState, intent::Service};

use super::{ObservedTask, READY_WITHIN, RolloutMemory, SlotNode};

/// Deadline for a task that adopts a change without restarting. Short, since it has already started.
const IN_PLACE_UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a task's reports may still reflect the state before the change.
const REPORT_LAG: Duration = Duration::from_secs(1);

/// A slot's task before the rollout reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PreviousTask {
    node: NodeId,
    /// Its process id, or `None` if it was not ready.
    process: Option<u32>,
    since: Duration,
}

impl PreviousTask {
    /// Whether the `current` task on `node` is still this one. An unknown process id matches nothing.
    fn is_same_process(&self, node: NodeId, current: Option<&ObservedTask>) -> bool {
        let process = current.and_then(|task| task.process);
        self.node == node && process.is_some() && self.process == process
    }
}

/// A slot being updated or moved.
#[derive(Debug)]
pub(super) struct SlotWatch {
    node: NodeId,
    /// When the wait for readiness began.
    since: Duration,
    /// The deadline for readiness.
    deadline: Duration,
    ready_since: Option<Duration>,
    /// The restart count when the new task was first seen.
    restarts: Option<u32>,
    /// Set if the task had failed before this rollout, and awaits its restart. That failure does not count.
    restarts_at_old_failure: Option<u32>,
    /// Set if a task ran before a rollback reached its slot. It is not the new task.
    restarts_before_rollback: Option<u32>,
}

impl RolloutMemory {
    /// Records the task of a slot that the rollout has not reached.
    pub(super) fn record_previous_task(&mut self, now: Duration, replica: &SlotNode) {
        let ready = replica
            .seen
            .as_ref()
            .filter(|task| replica.alive && task.ready && task.state == TaskState::Running);
        let observed = PreviousTask {
            node: replica.node,
            process: ready.and_then(|task| task.process),
            since: now,
        };

        let recorded = self.previous_tasks.entry(replica.slot).or_insert(observed);
        if (recorded.node, recorded.process) != (observed.node, observed.process) {
            *recorded = observed;
        }
    }

    /// Updates and returns a slot's record. `current` is its task, if that runs the new generation.
    pub(super) fn watch(
        &mut self,
        now: Duration,
        service: &Service,
        replica: &SlotNode,
        current: Option<&ObservedTask>,
        ready: bool,
    ) -> &mut SlotWatch {
        // `stack rollback`, or the former stack file, sends an ordinary update that takes up an earlier generation.
        let returns_by_update = service.generation < service.changed && self.previous_tasks.contains_key(&replica.slot);
        let watch = self.watched.entry(replica.slot).or_insert_with(|| {
            let mut watch = SlotWatch::new(now, service, replica.node);
            if let Some(task) = current {
                let has_failed = task.state.is_failure();
                if has_failed && !self.has_observed && !task.over {
                    watch.restarts_at_old_failure = Some(task.restarts);
                }
                // A rollback may find a task of its generation that the update is already stopping, or has moved to
                // other networks while it was held. Its next start is no failure.
                if !has_failed && (self.id.is_rollback || returns_by_update) {
                    watch.restarts_before_rollback = Some(task.restarts);
                }
            }
            watch
        });

        // Restart the clock on a new node, and while the node is dead.
        if watch.node != replica.node || !replica.alive {
            *watch = SlotWatch::new(now, service, replica.node);
        }
        if let Some(task) = current {
            watch.record_first_start(task);
        }

        // Some changes need no restart. A task that kept running has been ready all along.
        let kept_running = self
            .previous_tasks
            .get(&replica.slot)
            .filter(|previous| previous.is_same_process(replica.node, current));
        if ready {
            watch
                .ready_since
                .get_or_insert(kept_running.map_or(now, |previous| previous.since));
        } else {
            watch.record_unready(now, service, current);
        }
        if kept_running.is_some() && watch.restarts_before_rollback.is_none() {
            watch.deadline = watch.deadline.min(watch.since + IN_PLACE_UPDATE_TIMEOUT);
        }
        watch
    }
}

impl SlotWatch {
    fn new(now: Duration, service: &Service, node: NodeId) -> SlotWatch {
        SlotWatch {
            node,
            since: now,
            deadline: now + readiness_timeout(service),
            ready_since: None,
            restarts: None,
            restarts_at_old_failure: None,
            restarts_before_rollback: None,
        }
    }

    /// Notes that the task is not ready. It gets a new deadline if it was ready before, or is still to be judged.
    fn record_unready(&mut self, now: Duration, service: &Service, current: Option<&ObservedTask>) {
        let was_ready = self.ready_since.take().is_some();
        if was_ready {
            self.since = now;
        }

        // Only the node knows the timing of an image's own health check, and it ends a task that fails the check.
        let may_use_image_timing = service.spec.follows_swarm() || service.spec.health.is_none();
        let awaits_image_check = may_use_image_timing && current.is_some_and(|task| task.check_undecided);
        // The time counts from the container's start. The node gives up a pull that makes no progress.
        let is_pulling = current.is_some_and(|task| task.is_pulling);
        if was_ready || awaits_image_check || is_pulling {
            self.deadline = now + readiness_timeout(service);
        }
    }

    /// Takes the restart count once the new task has started, since that start may itself count as a restart.
    fn record_first_start(&mut self, task: &ObservedTask) {
        let restarts = Some(task.restarts);
        let is_old_task = restarts == self.restarts_at_old_failure || restarts == self.restarts_before_rollback;
        if task.state >= TaskState::Starting && !is_old_task {
            self.restarts.get_or_insert(task.restarts);
        }
    }

    /// Describes the task's failure, if any. `reported` is the slot's task of any generation, and `current` the same
    /// if it runs the new one.
    pub(super) fn failure(
        &self,
        now: Duration,
        current: Option<&ObservedTask>,
        reported: Option<&ObservedTask>,
    ) -> Option<String> {
        if current.is_none()
            && let Some(task) = reported
            && task.declined
        {
            if now < self.since + REPORT_LAG {
                return None;
            }
            return Some(task.message.clone());
        }

        let task = current.filter(|task| self.restarts_at_old_failure != Some(task.restarts))?;
        let default_message = if task.state.is_failure() {
            "it failed"
        } else if self.restarts.is_some_and(|at_start| task.restarts > at_start) {
            "it ended and was started again"
        } else {
            return None;
        };

        if task.message.is_empty() {
            Some(default_message.to_owned())
        } else {
            Some(task.message.clone())
        }
    }

    pub(super) fn has_been_ready_for(&self, now: Duration, period: Duration) -> bool {
        self.ready_since
            .is_some_and(|since| now.saturating_sub(since) >= period)
    }

    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        now >= self.deadline
    }

    /// Describes why the task is not ready, once its deadline has passed.
    pub(super) fn describe_timeout(&self, now: Duration, reported: Option<&ObservedTask>) -> Option<String> {
        if self.ready_since.is_some() || !self.is_overdue(now) {
            return None;
        }

        let reason = match reported {
            Some(task) if !task.message.is_empty() => task.message.as_str(),
            _ => "nothing listens on its published ports yet",
        };
        Some(format!("not ready: {reason}"))
    }

    /// The times at which the verdict can change without an event.
    pub(super) fn deadlines(&self, monitor: model::spec::Monitor) -> [Duration; 2] {
        match self.ready_since {
            Some(at) => [at + monitor.between, at + monitor.whole],
            None => [self.since + REPORT_LAG, self.deadline],
        }
    }
}

/// How long a new task has to become ready.
pub(super) fn readiness_timeout(service: &Service) -> Duration {
    let spec = &service.spec;
    let start_period_ms = spec.health.as_ref().map_or(0, |check| check.start_period_ms);
    let configured_ms = [
        spec.drain_delay_ms,
        spec.drain_timeout_ms,
        spec.stop_grace_ms,
        start_period_ms,
    ];
    READY_WITHIN + configured_ms.into_iter().map(Duration::from_millis).sum::<Duration>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::RolloutId;

    #[test]
    fn a_rollback_expects_one_restart_of_a_task_that_the_update_was_stopping() {
        let task = |restarts| ObservedTask {
            state: TaskState::Running,
            generation: 1,
            ready: false,
            fit: false,
            restarts,
            process: None,
            declined: false,
            check_undecided: false,
            is_pulling: false,
            awaits_data: false,
            over: false,
            message: String::new(),
        };
        let slot = SlotNode {
            slot: 1,
            node: NodeId(1),
            leaving: false,
            alive: true,
            seen: Some(task(0)),
        };
        for (rollback, expected) in [(true, [false, false, true]), (false, [false, true, true])] {
            let mut memory = RolloutMemory {
                id: RolloutId {
                    revision: 3,
                    generation: 1,
                    is_rollback: rollback,
                },
                has_observed: true,
                ..RolloutMemory::default()
            };
            let failed = [0, 1, 2].map(task).map(|task| {
                let watch = memory.watch(Duration::ZERO, &Service::default(), &slot, Some(&task), false);
                watch.failure(Duration::ZERO, Some(&task), None).is_some()
            });
            assert_eq!(failed, expected);
        }
    }
}
