//! Begins a service's stop-first moves in batches, so that a drain or a rebalance takes no more tasks down than an update.
//!
//! A move occupies its place in the batch until the successor is ready. A successor that fails holds the others up only
//! until its deadline, since a drained node must become empty.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    Intent, Name,
    api::TaskState,
    intent::{Placed, Service, SlotSet},
    spec::Order,
};

use super::{RolloutStep, SlotNode, slot_watch::readiness_timeout};
use crate::{
    job, moves,
    state::{Command, MoveStep},
    stored::Rules,
};

/// How long a successor must be ready before the next task stops. The other nodes learn of it meanwhile.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// The leader's observations of begun moves, by service and slot. A new leader watches them anew.
#[derive(Debug, Default)]
pub struct MoveBatches(BTreeMap<Name, BTreeMap<u32, SuccessorWatch>>);

#[derive(Debug)]
struct SuccessorWatch {
    deadline: Duration,
    ready_since: Option<Duration>,
}

impl SuccessorWatch {
    fn until(deadline: Duration) -> SuccessorWatch {
        SuccessorWatch {
            deadline,
            ready_since: None,
        }
    }

    /// Returns the time at which the wait ends if nothing changes, or `None` if it has ended.
    fn observe(&mut self, now: Duration, service: &Service, successor: &SlotNode) -> Option<Duration> {
        let task = successor.current_task(service);
        if task.is_some_and(|task| job::is_final(service, successor.slot, &task.status())) {
            return None;
        }
        // As in an update, the node limits a pull and the first health checks, except with a slow start.
        let is_starting = task.is_some_and(|task| {
            task.restarts == 0 && (task.is_pulling || (task.check_undecided && !service.spec.slow_start))
        });
        if is_starting && now < self.deadline {
            self.deadline = now + readiness_timeout(service);
        }

        self.ready_since = successor.is_ready(service).then(|| self.ready_since.unwrap_or(now));
        let settled = self.ready_since.map_or(Duration::MAX, |since| since + SETTLING_TIME);
        Some(settled.min(self.deadline)).filter(|end| now < *end)
    }
}

impl MoveBatches {
    pub fn forget(&mut self, name: &Name) {
        self.0.remove(name);
    }

    /// Adds the service's next [`Command::Move`], if one is due, to the `step` of its rollout.
    ///
    /// `to` has the new nodes of slots in the step's [batch](RolloutStep::batch).
    pub fn step(
        &mut self,
        now: Duration,
        intent: &Intent,
        name: &Name,
        slot_nodes: &[SlotNode],
        to: Placed,
        step: &mut RolloutStep,
    ) {
        let Some(service) = intent.services.get(name).filter(|_| Rules::of(intent).paces_moves) else {
            return;
        };
        let (old_tasks, successors): (Vec<&SlotNode>, Vec<_>) = slot_nodes.iter().partition(|task| task.leaving);
        let successors = BTreeMap::from_iter(successors.into_iter().map(|task| (task.slot, task)));
        let leaving = BTreeSet::from_iter(old_tasks.iter().map(|task| task.slot));
        let begun = moves::begun_slots(intent, name);
        let watches = self.0.entry(name.clone()).or_default();
        watches.retain(|slot, _| begun.contains(*slot));

        let mut awaited = BTreeSet::new();
        let mut end = Vec::new();
        for slot in begun.iter() {
            let watch = watches
                .entry(slot)
                .or_insert_with(|| SuccessorWatch::until(now + readiness_timeout(service)));
            match successors.get(&slot).and_then(|task| watch.observe(now, service, task)) {
                Some(due) => {
                    awaited.insert(slot);
                    step.next = Some(step.next.map_or(due, |next| next.min(due)));
                }
                None if leaving.contains(&slot) => {}
                None => end.push(slot),
            }
        }

        // The tasks that an update is replacing are down too.
        let batch = step.batch();
        awaited.extend(batch.iter());
        if let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.is_moving()) {
            let updated = successors.values().filter(|task| !rollout.is_pending(task.slot));
            let starting =
                updated.filter(|task| task.alive && !leaving.contains(&task.slot) && !task.is_ready(service));
            awaited.extend(
                starting
                    .map(|task| task.slot)
                    .filter(|slot| !step.failed_slots.contains(*slot)),
            );
        }

        let parallelism = service.spec.update.parallelism as usize;
        let stops_first = moves::order_in(intent, name, service) == Order::StopFirst;
        let mut begin = Vec::new();
        for old in old_tasks {
            if !stops_first || begun.contains(old.slot) || !successors.contains_key(&old.slot) {
                continue;
            }
            let is_kept = step.keeps_serving_tasks && old.may_serve();
            let is_due = old.alive && !is_kept && !moves::awaits_update(intent, service, old.node, old.slot);
            let is_idle = old.seen.as_ref().is_some_and(|task| task.state != TaskState::Running);
            if batch.contains(old.slot) {
                begin.push(old.slot);
            } else if is_due && is_idle {
                // Nobody misses this task, so nobody waits for its successor.
                watches.insert(old.slot, SuccessorWatch::until(now));
                begin.push(old.slot);
            } else if is_due && (parallelism == 0 || awaited.len() < parallelism) {
                awaited.insert(old.slot);
                begin.push(old.slot);
            }
        }

        if !begin.is_empty() || !end.is_empty() || !to.is_empty() {
            // It comes first, or an old node would start the task of the update.
            let moves = MoveStep {
                service: name.clone(),
                to,
                begin: SlotSet::from_iter(begin),
                end: SlotSet::from_iter(end),
            };
            step.commands.insert(0, Command::Move(moves));
        }
    }
}
