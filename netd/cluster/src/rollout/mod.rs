//! The leader's pure logic for rolling updates and graceful moves. [`Rollouts::step`] takes the time and the observed
//! tasks, and returns commands to propose and the next deadline.
//!
//! A *slot* is a numbered replica of a service. Each change of the service's task template has a *generation*, and a
//! slot is *pending* until the rollout assigns it the new one. A *surge* slot is a temporary extra replica.
//!
//! - **stop-first** replaces slots in batches. The next batch starts once the last one is ready and monitored, and the
//!   delay has passed. Any failure before the rollout ends counts, however long the task ran.
//! - **start-first** first starts a batch of surge slots. Once they are ready and monitored, it replaces as many slots
//!   as there are surplus ready tasks.
//!
//! Decisions are in the log, observations only in memory. A new leader monitors the already updated slots again.

mod frozen_nodes;
mod move_batches;
mod plan;
mod slot_watch;
mod stand_ins;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    Map, Name, NodeId,
    api::{TaskState, TaskStatus},
    intent::{Rollout, Service, SlotSet},
    spec::Order,
};

use crate::{job, state::Command};
pub use frozen_nodes::find_frozen_node;
pub use move_batches::MoveBatches;
use slot_watch::{PreviousTask, SlotWatch, readiness_timeout};
pub use stand_ins::differs_by_slot;

/// Time for a new task to become ready, on top of the service's drain, stop and start periods. After that it has
/// failed.
pub const READY_WITHIN: Duration = Duration::from_secs(60);

/// A slot on one node that runs its task, or should.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotNode {
    pub slot: u32,
    pub node: NodeId,
    /// This is the slot's old node, where it runs until it is ready on the new one.
    pub leaving: bool,
    /// Whether the node and its daemon are up. Otherwise the slot cannot progress.
    pub alive: bool,
    /// The node's report of the task, if any.
    pub seen: Option<ObservedTask>,
}

/// A task as its node reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedTask {
    pub state: TaskState,
    /// The generation of its template.
    pub generation: u64,
    /// Its endpoint takes new flows.
    pub ready: bool,
    /// It is ready, or lacks only a published port that other tasks have served.
    pub fit: bool,
    /// Restarts so far.
    pub restarts: u32,
    /// Its process id, if known.
    pub process: Option<u32>,
    /// It failed the service's new health check and keeps running unchanged.
    pub declined: bool,
    /// Its health check has failed, but not often enough for a verdict.
    pub check_undecided: bool,
    /// Its node is getting its image.
    pub is_pulling: bool,
    /// A rule for data holds its start, or its replacement if it runs.
    pub awaits_data: bool,
    /// It has ended, and is not started there again.
    pub over: bool,
    /// The node's status message.
    pub message: String,
}

impl ObservedTask {
    /// As much of its report as the rules in [`job`] read.
    fn status(&self) -> TaskStatus {
        TaskStatus {
            generation: self.generation,
            exhausted: self.over,
            ..TaskStatus::of(self.state)
        }
    }
}

/// The commands to propose, and the next deadline.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RolloutStep {
    /// Propose these in order. If one is refused or lost, [`Rollouts::forget`] the service.
    pub commands: Vec<Command>,
    /// When to step again if nothing changes earlier.
    pub next: Option<Duration>,
    /// The slots whose failure the update tolerates.
    failed_slots: SlotSet,
    /// See [`Rollouts::keeps_serving_tasks`].
    keeps_serving_tasks: bool,
}

impl RolloutStep {
    /// The slots that this step updates.
    pub fn batch(&self) -> SlotSet {
        let advance = self.commands.iter().find_map(|command| match command {
            Command::Advance { slots, .. } => Some(slots.clone()),
            _ => None,
        });
        advance.unwrap_or_default()
    }
}

/// The leader's memory of all rollouts.
#[derive(Debug, Default)]
pub struct Rollouts {
    services: BTreeMap<Name, RolloutMemory>,
    /// Set it before each step: [`differs_by_slot`] for that service.
    pub differs_by_slot: bool,
    /// Set it before each step: [`crate::volumes::slots_in_circle`] for that service.
    pub slots_in_circle: SlotSet,
    /// Whether only tasks that are known not to serve may be replaced or moved. Set it before each step, by
    /// [`find_frozen_node`].
    pub keeps_serving_tasks: bool,
    /// Set it before each step: [`crate::volumes::keeps_unnamed`] for that service.
    pub keeps_unnamed_volumes: bool,
    /// Set it before each step: [`crate::moves::begun_slots`] for that service.
    pub begun_moves: SlotSet,
}

/// Identifies a rollout, so that the observations of an earlier one are discarded.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct RolloutId {
    /// The revision of the user's last change.
    revision: u64,
    generation: u64,
    is_rollback: bool,
}

/// The leader's observations of one rollout.
#[derive(Debug, Default)]
struct RolloutMemory {
    id: RolloutId,
    /// Every slot has been observed once.
    has_observed: bool,
    /// Slots being updated or moved.
    watched: BTreeMap<u32, SlotWatch>,
    /// Failed slots, with the reason.
    failed: BTreeMap<u32, String>,
    /// When each slot was first seen leaving its old node.
    moving: BTreeMap<u32, Duration>,
    /// When the last batch finished.
    idle_since: Option<Duration>,
    has_started_batch: bool,
    /// The first batch has passed the full monitoring period.
    first_batch_passed: bool,
    /// The last observed tasks of slots that the rollout had not reached.
    previous_tasks: BTreeMap<u32, PreviousTask>,
    /// The last step requested more surge slots.
    surge_requested: bool,
    /// Some requested surge slots did not fit on any node.
    no_room: bool,
    differs_by_slot: bool,
    slots_in_circle: SlotSet,
    keeps_serving_tasks: bool,
    /// The slots whose stand-ins the last step has requested.
    asked_stand_ins: BTreeSet<u32>,
}

impl Rollouts {
    /// Discards a service's observations. The next step starts from the current state.
    pub fn forget(&mut self, name: &Name) {
        self.services.remove(name);
    }

    /// Forgets removed services.
    pub fn retain(&mut self, names: &Map<Name, Service>) {
        self.services.retain(|name, _| names.contains_key(name));
    }

    /// Whether a service needs steps: it has a running rollout, or [moves](crate::moves::has_moves).
    pub fn needs_step(service: &Service, has_moves: bool) -> bool {
        has_moves || service.rollout.as_ref().is_some_and(|rollout| rollout.is_moving())
    }

    /// Decides a service's next step. `now` is any monotonic time. `slot_nodes` lists every slot on every node,
    /// including surge slots.
    pub fn step(&mut self, now: Duration, name: &Name, service: &Service, slot_nodes: &[SlotNode]) -> RolloutStep {
        let stops_first = crate::moves::order(service) == Order::StopFirst;
        let mut step = RolloutStep {
            commands: self.release_commands(name, service, slot_nodes, stops_first),
            keeps_serving_tasks: self.keeps_serving_tasks,
            ..RolloutStep::default()
        };
        let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.is_moving()) else {
            self.services.remove(name);
            return step;
        };

        let memory = self.services.entry(name.clone()).or_default();
        let id = RolloutId {
            revision: service.changed,
            generation: service.generation,
            is_rollback: rollout.is_rollback(),
        };
        if memory.id != id {
            *memory = RolloutMemory {
                id,
                ..RolloutMemory::default()
            };
        }
        memory.differs_by_slot = self.differs_by_slot;
        memory.slots_in_circle.clone_from(&self.slots_in_circle);
        memory.keeps_serving_tasks = self.keeps_serving_tasks;

        if stops_first {
            // The time of a slot that waits for its batch of moves has not begun.
            for successor in slot_nodes
                .iter()
                .filter(|task| !task.leaving && !self.begun_moves.contains(task.slot))
            {
                if memory.moving.contains_key(&successor.slot) {
                    memory.watched.remove(&successor.slot);
                }
            }
        }

        let mut slots = memory.observe_slots(now, name, service, rollout, slot_nodes);
        if stops_first {
            // A stop-first move waits for its batch, so the batch must not wait for the move.
            for slot in &mut slots {
                slot.leaving = false;
            }
        }
        step.failed_slots = memory.failed.keys().copied().collect();
        plan::plan(memory, now, name, service, rollout, &slots, &mut step);
        step
    }

    /// Releases slots from their old nodes once they are ready on the new ones or, with `stops_first`, have stopped.
    ///
    /// A task that waits for its data serves nobody. If it stayed, the end of the wait would start the slot on both nodes.
    /// Nor does a task that has never run. With `keeps_unnamed_volumes`, it would write data to a node that it leaves.
    fn release_commands(
        &self,
        name: &Name,
        service: &Service,
        slot_nodes: &[SlotNode],
        stops_first: bool,
    ) -> Vec<Command> {
        let leaving = slot_nodes.iter().filter(|replica| replica.leaving);
        let moving: BTreeSet<u32> = leaving.clone().map(|replica| replica.slot).collect();
        let successors = slot_nodes
            .iter()
            .filter(|replica| !replica.leaving && moving.contains(&replica.slot));
        let placed: BTreeSet<u32> = successors.clone().map(|replica| replica.slot).collect();
        let ready: BTreeSet<u32> = successors
            .filter(|replica| replica.is_ready(service))
            .map(|replica| replica.slot)
            .collect();

        let mut released: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for replica in leaving {
            let is_idle = if stops_first || self.begun_moves.contains(replica.slot) {
                replica.has_stopped(service)
            } else {
                replica.awaits_data_to_start(service) || (self.keeps_unnamed_volumes && replica.is_before_first_start())
            };
            let is_kept = self.keeps_serving_tasks && replica.alive && replica.may_serve();
            if (ready.contains(&replica.slot) && !is_kept) || (is_idle && placed.contains(&replica.slot)) {
                released.entry(replica.node).or_default().push(replica.slot);
            }
        }

        released
            .into_iter()
            .map(|(node, slots)| Command::Release {
                service: name.clone(),
                node,
                slots: SlotSet::from_iter(slots),
            })
            .collect()
    }
}

/// A slot as it is seen now.
#[derive(Debug)]
struct SlotStatus {
    slot: u32,
    /// An extra slot of a start-first rollout.
    surge: bool,
    /// It still runs an old template.
    pending: bool,
    /// It still runs on its old node, and the move is not overdue.
    leaving: bool,
    alive: bool,
    /// Its task must not be replaced now; see [`Rollouts::keeps_serving_tasks`].
    kept: bool,
    /// It accepts new connections on some node.
    ready: bool,
    /// It is updated and ready, and was monitored long enough for the next batch to start.
    settled: bool,
    /// Like `settled`, for the full monitoring period.
    tested: bool,
    /// Its update failed.
    failed: bool,
    /// Its task has ended for good, so no other needs to stand in for it.
    ended: bool,
    /// It runs on no node, because a rule for data holds its start.
    ///
    /// All such slots join one batch. If the update ends their wait, one that it has not reached would otherwise start
    /// with the old mounts, and write files that then hold the update.
    awaits_data: bool,
    /// Its old task goes on, because a rule for data holds the update.
    is_held: bool,
}

impl SlotNode {
    /// Whether the service returns to a template that this slot, whose node does not answer, was last seen to serve
    /// with. The node has nothing to do then, so the rollout does not wait for it.
    pub fn is_restored_without_node(&self, service: &Service) -> bool {
        let Some(rollout) = &service.rollout else {
            return false;
        };
        // `stack rollback` sends an ordinary update, which takes up the generation of the tasks that still run.
        let reuses_tasks = rollout.has_reached_all() && service.generation < service.changed;

        !self.alive
            && (rollout.is_rollback() || reuses_tasks)
            && !rollout.is_pending(self.slot)
            && self
                .current_task(service)
                .is_some_and(|task| task.fit && task.state == TaskState::Running)
    }

    /// Returns the task, if it runs the generation that its slot should have.
    fn current_task(&self, service: &Service) -> Option<&ObservedTask> {
        let (_, generation) = service.template(self.slot);
        self.seen.as_ref().filter(|task| task.generation == generation)
    }

    /// Whether a task of the right generation takes new connections on this node.
    fn is_ready(&self, service: &Service) -> bool {
        self.alive
            && self
                .current_task(service)
                .is_some_and(|task| task.ready && task.state == TaskState::Running)
    }

    /// Whether the task may take connections. A new leader has no reports at first.
    fn may_serve(&self) -> bool {
        self.seen.as_ref().is_none_or(|task| task.fit)
    }

    /// Whether a rule for data keeps the task from starting on this node.
    fn awaits_data_to_start(&self, service: &Service) -> bool {
        self.current_task(service)
            .is_some_and(|task| task.awaits_data && task.state != TaskState::Running)
    }

    /// Whether its runner is preparing the slot's first task on this node, for example by pulling the image.
    fn is_before_first_start(&self) -> bool {
        self.seen
            .as_ref()
            .is_some_and(|task| task.restarts == 0 && (TaskState::Preparing..TaskState::Running).contains(&task.state))
    }

    /// Whether the task of a leaving slot no longer runs, so that a successor may start.
    fn has_stopped(&self, service: &Service) -> bool {
        let Some(task) = &self.seen else { return false };
        let is_idle = (task.state.is_end() || task.state == TaskState::Accepted) && !task.fit;
        // A final end must reach the log before a successor can start.
        is_idle && !job::is_final_on_old_node(service, self.slot, &task.status())
    }
}

impl RolloutMemory {
    /// Updates the observations from the nodes' reports, and returns one status for each slot.
    fn observe_slots(
        &mut self,
        now: Duration,
        name: &Name,
        service: &Service,
        rollout: &Rollout,
        slot_nodes: &[SlotNode],
    ) -> Vec<SlotStatus> {
        let placed: BTreeSet<u32> = slot_nodes
            .iter()
            .filter(|replica| !replica.leaving)
            .map(|replica| replica.slot)
            .collect();
        let moves = self.track_moves(now, slot_nodes, &placed);
        let is_ready_on_old_node = |slot: u32| moves.get(&slot) == Some(&true);
        let unplaced = unplaced_idle_slots(slot_nodes, &placed);

        let mut observed = BTreeSet::new();
        let mut statuses = Vec::new();
        for replica in slot_nodes {
            // A leaving slot counts on its old node only if it has no new one.
            let has_new_node = replica.leaving && placed.contains(&replica.slot);
            if has_new_node || unplaced.contains(&replica.slot) || !observed.insert(replica.slot) {
                continue;
            }
            statuses.push(self.observe_slot(now, name, service, rollout, replica, is_ready_on_old_node(replica.slot)));
        }

        self.watched
            .retain(|slot, _| observed.contains(slot) && (!rollout.is_pending(*slot) || is_ready_on_old_node(*slot)));
        self.has_observed = true;
        statuses
    }

    /// Records when each move began. Returns the moving slots, each with whether it is still ready on an old node.
    fn track_moves(&mut self, now: Duration, slot_nodes: &[SlotNode], placed: &BTreeSet<u32>) -> BTreeMap<u32, bool> {
        let mut moves = BTreeMap::new();
        for replica in slot_nodes {
            if replica.leaving && placed.contains(&replica.slot) {
                let is_ready = replica.alive && replica.seen.as_ref().is_some_and(|task| task.ready);
                *moves.entry(replica.slot).or_default() |= is_ready;
            }
        }

        self.moving.retain(|slot, _| moves.contains_key(slot));
        for slot in moves.keys() {
            self.moving.entry(*slot).or_insert(now);
        }
        moves
    }

    /// Like [`SlotNode::is_ready`], but a task may lack optional ports once its deadline has passed.
    fn counts_as_ready(&self, now: Duration, service: &Service, replica: &SlotNode) -> bool {
        let Some(task) = replica.current_task(service) else {
            return false;
        };
        if !replica.alive || task.state != TaskState::Running {
            return false;
        }
        let may_lack_ports = service.spec.ports_optional
            && self
                .watched
                .get(&replica.slot)
                .is_some_and(|watch| watch.is_overdue(now));
        task.ready || (task.fit && may_lack_ports)
    }

    /// Advances the watch of one slot, records its first failure, and returns its status.
    fn observe_slot(
        &mut self,
        now: Duration,
        name: &Name,
        service: &Service,
        rollout: &Rollout,
        replica: &SlotNode,
        is_ready_on_old_node: bool,
    ) -> SlotStatus {
        let slot = replica.slot;
        let pending = rollout.is_pending(slot);
        let is_ready_here = self.counts_as_ready(now, service, replica);
        let current = replica.current_task(service);
        let may_serve = replica.may_serve() || is_ready_on_old_node;

        let mut status = SlotStatus {
            slot,
            surge: rollout.surge.contains(slot),
            pending,
            // A stuck move must not block the update, which may be its fix.
            leaving: self
                .moving
                .get(&slot)
                .is_some_and(|since| now.saturating_sub(*since) < readiness_timeout(service)),
            alive: replica.alive,
            kept: self.keeps_serving_tasks && may_serve,
            // The old task may still accept connections during its replacement.
            ready: is_ready_here || is_ready_on_old_node,
            settled: false,
            tested: false,
            failed: false,
            ended: current.is_some_and(|task| job::is_final(service, slot, &task.status())),
            // A moving slot may wait on its new node for the task that still serves on its old one.
            awaits_data: !self.moving.contains_key(&slot) && replica.awaits_data_to_start(service),
            is_held: current.is_none() && replica.seen.as_ref().is_some_and(|task| task.awaits_data),
        };

        if pending {
            self.record_previous_task(now, replica);
            // A pending slot can fail the rollout only if it works on its old node and fails on the new one. The
            // change that moved it is then to blame.
            if !is_ready_on_old_node {
                return status;
            }
        }

        let watch = self.watch(now, service, replica, current, is_ready_here);
        let mut failure = watch.failure(now, current, replica.seen.as_ref());
        if !pending {
            let monitor = plan::monitoring_periods(service, rollout);
            let is_complete = current.is_some_and(|task| task.state == TaskState::Complete);
            let needs_no_watch = is_complete || replica.is_restored_without_node(service);
            status.settled = needs_no_watch || watch.has_been_ready_for(now, monitor.between);
            status.tested = needs_no_watch || watch.has_been_ready_for(now, monitor.whole);
            if failure.is_none() && !is_complete && replica.alive {
                failure = watch.describe_timeout(now, replica.seen.as_ref());
            }
        }

        if let Some(failure) = failure {
            let message = format!("{name}.{slot} on {}: {failure}", replica.node);
            self.failed.entry(slot).or_insert(message);
        }
        status.failed = self.failed.contains_key(&slot);
        status
    }
}

/// The slots without a new node that are leaving several, and run on none. Each of those nodes waits for the others.
fn unplaced_idle_slots(slot_nodes: &[SlotNode], placed: &BTreeSet<u32>) -> BTreeSet<u32> {
    let mut holders = BTreeMap::<u32, Vec<&SlotNode>>::new();
    for replica in slot_nodes.iter().filter(|replica| !placed.contains(&replica.slot)) {
        holders.entry(replica.slot).or_default().push(replica);
    }

    let runs = |replica: &&SlotNode| {
        replica
            .seen
            .as_ref()
            .is_some_and(|task| task.state == TaskState::Running)
    };
    holders.retain(|_, nodes| nodes.len() > 1 && !nodes.iter().any(runs));
    holders.into_keys().collect()
}
