//! Tracks one slot during a rollout, and decides whether it has failed.

use std::time::Duration;

use model::{NodeId, api::TaskState, intent::Service};

use super::{ObservedTask, READY_WITHIN, RolloutMemory, SlotNode};

/// Deadline for a task that adopts a change without restarting. Short, since it has already started.
const ADAPTS_WITHIN: Duration = Duration::from_secs(10);
/// How long a task's reports may still reflect the state before the change.
const HEARD_WITHIN: Duration = Duration::from_secs(1);

/// A slot's task before the rollout reached it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PreviousTask {
    node: NodeId,
    /// None: it was not ready.
    process: Option<u32>,
    since: Duration,
}

/// A slot being updated or moved.
#[derive(Debug)]
pub(super) struct SlotWatch {
    node: NodeId,
    /// When the wait for readiness began.
    since: Duration,
    /// The deadline for readiness.
    until: Duration,
    pub(super) ready_since: Option<Duration>,
    /// The restart count when the new task was first seen.
    restarts: Option<u32>,
    /// The restart count of a task that failed before this rollout and awaits its restart. That failure does not count.
    stale: Option<u32>,
    /// The restart count of a task that ran before a rollback reached its slot. It is not the new task.
    found: Option<u32>,
}

impl RolloutMemory {
    /// Records the task of a slot that the rollout has not reached.
    pub(super) fn note_before(&mut self, now: Duration, p: &SlotNode) {
        let ready = p
            .seen
            .as_ref()
            .filter(|s| p.alive && s.ready && s.state == TaskState::Running);
        let is = PreviousTask {
            node: p.node,
            process: ready.and_then(|s| s.process),
            since: now,
        };
        let was = self.before.entry(p.slot).or_insert(is);
        if (was.node, was.process) != (is.node, is.process) {
            *was = is;
        }
    }

    /// Updates and returns a slot's record. `current` is its task, if that runs the new generation.
    pub(super) fn watch(
        &mut self,
        now: Duration,
        service: &Service,
        p: &SlotNode,
        current: Option<&ObservedTask>,
        ready: bool,
    ) -> &mut SlotWatch {
        let fresh = || SlotWatch {
            node: p.node,
            since: now,
            until: now + patience(service),
            ready_since: None,
            restarts: None,
            stale: None,
            found: None,
        };
        let first = !self.looked;
        // A rollback may find a task of its generation that the update is already stopping. Its next start is no failure.
        let (_, _, rollback) = self.of;
        let found = current.filter(|s| rollback && !s.state.is_failure());
        let watch = self.watched.entry(p.slot).or_insert_with(|| SlotWatch {
            found: found.map(|s| s.restarts),
            stale: current
                .filter(|s| first && s.state.is_failure() && !s.over)
                .map(|s| s.restarts),
            ..fresh()
        });
        // Restart the clock on a new node, and while the node is dead.
        if watch.node != p.node || !p.alive {
            *watch = fresh();
        }
        // The new task's first start may itself count as a restart.
        if let Some(s) = current
            .filter(|s| s.state >= TaskState::Starting && ![watch.stale, watch.found].contains(&Some(s.restarts)))
        {
            watch.restarts.get_or_insert(s.restarts);
        }
        let before = self
            .before
            .get(&p.slot)
            .filter(|b| b.node == p.node && b.process.is_some());
        let goes_on = before.filter(|b| b.process == current.and_then(|s| s.process));
        if ready {
            // A task that kept running has been ready all along.
            watch.ready_since.get_or_insert(goes_on.map_or(now, |b| b.since));
        } else if watch.ready_since.take().is_some() {
            (watch.since, watch.until) = (now, now + patience(service));
        }
        // Only the node knows the times that an image gives to a check, and it ends a task that fails them.
        let has_images_times = service.spec.follows_swarm() || service.spec.health.is_none();
        if has_images_times && !ready && current.is_some_and(|s| s.check_undecided) {
            watch.until = now + patience(service);
        }
        if goes_on.is_some() {
            watch.until = watch.until.min(watch.since + ADAPTS_WITHIN);
        }
        watch
    }
}

impl SlotWatch {
    /// Describes the task's failure, if any. `seen` is the slot's task of any generation.
    pub(super) fn failure(
        &self,
        now: Duration,
        current: Option<&ObservedTask>,
        seen: Option<&ObservedTask>,
    ) -> Option<String> {
        if let Some(declined) = seen.filter(|s| s.declined && current.is_none()) {
            return (now >= self.since + HEARD_WITHIN).then(|| declined.message.clone());
        }
        let seen = current.filter(|s| self.stale != Some(s.restarts))?;
        let again = self.restarts.is_some_and(|before| seen.restarts > before);
        let told = |otherwise: &str| match seen.message.is_empty() {
            true => otherwise.to_owned(),
            false => seen.message.clone(),
        };
        match seen.state {
            state if state.is_failure() => Some(told("it failed")),
            _ if again => Some(told("it ended and was started again")),
            _ => None,
        }
    }

    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        now >= self.until
    }

    /// Describes why the task is not ready, once its deadline has passed.
    pub(super) fn late(&self, now: Duration, seen: Option<&ObservedTask>) -> Option<String> {
        let late = self.ready_since.is_none() && self.is_overdue(now);
        late.then(|| {
            let told = seen.map(|s| s.message.as_str()).filter(|m| !m.is_empty());
            format!(
                "not ready: {}",
                told.unwrap_or("nothing listens on its published ports yet")
            )
        })
    }

    /// The times at which the verdict can change without an event.
    pub(super) fn due(&self, monitor: model::spec::Monitor) -> [Duration; 2] {
        match self.ready_since {
            Some(at) => [at + monitor.between, at + monitor.whole],
            None => [self.since + HEARD_WITHIN, self.until],
        }
    }
}

/// How long a new task has to become ready.
pub(super) fn patience(service: &Service) -> Duration {
    let spec = &service.spec;
    let start = spec.health.as_ref().map_or(0, |h| h.start_period_ms);
    let given = [
        spec.fields.drain_delay_ms,
        spec.drain_timeout_ms,
        spec.stop_grace_ms,
        start,
    ];
    READY_WITHIN + given.into_iter().map(Duration::from_millis).sum::<Duration>()
}

#[cfg(test)]
mod tests {
    use super::*;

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
                of: (3, 1, rollback),
                looked: true,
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
