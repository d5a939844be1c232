//! The leader's pure logic for rolling updates and graceful moves. [`Rollouts::step`] takes the time and the observed
//! tasks, and returns commands to propose and the next deadline.
//!
//! - **stop-first** replaces slots in batches. The next batch starts once the last one is ready and monitored, and the
//!   delay has passed. Any failure before the rollout ends counts, however long the task ran.
//! - **start-first** first starts a batch of surge slots. Once they are ready and monitored, it replaces as many slots
//!   as there are surplus ready tasks.
//!
//! Decisions are in the log, observations only in memory. A new leader monitors the already updated slots again.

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
    intent::{Service, SlotSet},
    spec::Order,
};

use crate::{job, state::Command};
use slot_watch::{PreviousTask, SlotWatch, patience};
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
}

/// The leader's memory of all rollouts.
#[derive(Debug, Default)]
pub struct Rollouts {
    services: BTreeMap<Name, RolloutMemory>,
    /// Set it before each step: [`differs_by_slot`] for that service.
    pub differs_by_slot: bool,
}

/// The leader's observations of one rollout.
#[derive(Debug, Default)]
struct RolloutMemory {
    /// Identifies the rollout: revision of the user's last change, generation, and whether it is a rollback.
    of: (u64, u64, bool),
    /// Every slot has been observed once.
    looked: bool,
    /// Slots being updated or moved.
    watched: BTreeMap<u32, SlotWatch>,
    /// Failed slots, with the reason.
    failed: BTreeMap<u32, String>,
    /// When each slot was first seen leaving its old node.
    moving: BTreeMap<u32, Duration>,
    /// When the last batch finished.
    idle_since: Option<Duration>,
    began: bool,
    /// The first batch has passed the full monitoring period.
    tried: bool,
    /// The last observed tasks of slots that the rollout had not reached.
    before: BTreeMap<u32, PreviousTask>,
    /// Whether surge slots were requested. `no_room` records that they did not fit.
    asked: bool,
    no_room: bool,
    differs_by_slot: bool,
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
        self.services.retain(|n, _| names.contains_key(n));
    }

    /// Whether there is anything to decide for a service.
    pub fn concerns(service: &Service, leaving: bool) -> bool {
        leaving || service.rollout.as_ref().is_some_and(|r| r.is_moving())
    }

    /// Decides a service's next step. `now` is any monotonic time. `slot_nodes` lists every slot on every node, including
    /// surge slots.
    pub fn step(&mut self, now: Duration, name: &Name, service: &Service, slot_nodes: &[SlotNode]) -> RolloutStep {
        let stops_first = crate::moves::order(service) == Order::StopFirst;
        let mut step = RolloutStep {
            commands: released(name, service, slot_nodes, stops_first),
            next: None,
        };
        let Some(rollout) = service.rollout.as_ref().filter(|r| r.is_moving()) else {
            self.services.remove(name);
            return step;
        };
        let memory = self.services.entry(name.clone()).or_default();
        let of = (service.changed, service.generation, rollout.is_rollback());
        if memory.of != of {
            *memory = RolloutMemory {
                of,
                ..RolloutMemory::default()
            };
        }
        memory.differs_by_slot = self.differs_by_slot;
        let mut slots = memory.observe_slots(now, name, service, rollout, slot_nodes);
        // Such a move waits for its batch, so the batch must not wait for the move.
        slots.iter_mut().for_each(|slot| slot.leaving &= !stops_first);
        plan::plan(memory, now, name, service, rollout, &slots, &mut step);
        step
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
}

impl RolloutMemory {
    fn observe_slots(
        &mut self,
        now: Duration,
        name: &Name,
        service: &Service,
        rollout: &model::intent::Rollout,
        slot_nodes: &[SlotNode],
    ) -> Vec<SlotStatus> {
        let mut earlier: BTreeMap<u32, bool> = BTreeMap::new();
        let placed: BTreeSet<u32> = slot_nodes.iter().filter(|p| !p.leaving).map(|p| p.slot).collect();
        for p in slot_nodes.iter().filter(|p| p.leaving && placed.contains(&p.slot)) {
            let ready = p.alive && p.seen.as_ref().is_some_and(|s| s.ready);
            *earlier.entry(p.slot).or_default() |= ready;
        }
        self.moving.retain(|s, _| earlier.contains_key(s));
        for slot in earlier.keys() {
            self.moving.entry(*slot).or_insert(now);
        }
        let monitor = plan::monitor(service, rollout);
        let waiting = waiting_for_a_place(slot_nodes, &placed);
        let mut there = BTreeSet::new();
        let mut out = Vec::new();
        // A leaving slot without a new node counts on its old one.
        for p in slot_nodes.iter().filter(|p| !p.leaving || !placed.contains(&p.slot)) {
            if waiting.contains(&p.slot) || !there.insert(p.slot) {
                continue;
            }
            let pending = rollout.is_pending(p.slot);
            let (_, generation) = service.template(p.slot);
            let current = p.seen.as_ref().filter(|s| s.generation == generation);
            let excused = service.spec.ports_optional && self.watched.get(&p.slot).is_some_and(|w| w.is_overdue(now));
            let here =
                current.is_some_and(|s| (s.ready || (s.fit && excused)) && s.state == TaskState::Running) && p.alive;
            let mut slot = SlotStatus {
                slot: p.slot,
                surge: rollout.surge.contains(p.slot),
                pending,
                // A stuck move must not block the update, which may be its fix.
                leaving: self
                    .moving
                    .get(&p.slot)
                    .is_some_and(|at| now.saturating_sub(*at) < patience(service)),
                alive: p.alive,
                // The old task may still accept connections during its replacement.
                ready: here || earlier.get(&p.slot).copied().unwrap_or(false),
                settled: false,
                tested: false,
                failed: false,
                ended: current.is_some_and(|s| job::is_final(service, p.slot, &s.status())),
            };
            if pending {
                self.note_before(now, p);
            }
            // If a slot works on its old node but fails on the new one, blame the change that moved it.
            if !pending || earlier.get(&p.slot) == Some(&true) {
                let watch = self.watch(now, service, p, current, here);
                let mut why = watch.failure(now, current, p.seen.as_ref());
                if !pending {
                    let done = current.is_some_and(|s| s.state == TaskState::Complete);
                    let ready_for = |time| watch.ready_since.is_some_and(|at| now.saturating_sub(at) >= time);
                    slot.settled = done || ready_for(monitor.between);
                    slot.tested = done || ready_for(monitor.whole);
                    let late = watch.late(now, p.seen.as_ref());
                    why = why.or(late.filter(|_| !done && p.alive));
                }
                if let Some(why) = why {
                    let told = format!("{name}.{} on {}: {why}", p.slot, p.node);
                    self.failed.entry(p.slot).or_insert(told);
                }
                slot.failed = self.failed.contains_key(&p.slot);
            }
            out.push(slot);
        }
        let counts = |s: &u32| !rollout.is_pending(*s) || earlier.get(s) == Some(&true);
        self.watched.retain(|s, _| there.contains(s) && counts(s));
        self.looked = true;
        out
    }
}

/// The slots without a new node that are leaving several, and run on none. Each of those nodes waits for the others.
fn waiting_for_a_place(slot_nodes: &[SlotNode], placed: &BTreeSet<u32>) -> BTreeSet<u32> {
    let mut holders = BTreeMap::<u32, Vec<&SlotNode>>::new();
    for p in slot_nodes.iter().filter(|p| !placed.contains(&p.slot)) {
        holders.entry(p.slot).or_default().push(p);
    }
    let runs = |p: &&SlotNode| p.seen.as_ref().is_some_and(|task| task.state == TaskState::Running);
    holders.retain(|_, nodes| nodes.len() > 1 && !nodes.iter().any(runs));
    holders.into_keys().collect()
}

/// Releases slots from their old nodes once they are ready on the new ones or, with `stops_first`, have stopped.
fn released(name: &Name, service: &Service, slot_nodes: &[SlotNode], stops_first: bool) -> Vec<Command> {
    let ready = |p: &&SlotNode| {
        let current = |s: &ObservedTask| s.generation == service.template(p.slot).1;
        let seen = p.seen.as_ref().filter(|_| p.alive && !p.leaving);
        seen.is_some_and(|s| s.ready && s.state == TaskState::Running && current(s))
    };
    let moves: BTreeSet<u32> = slot_nodes.iter().filter(|p| p.leaving).map(|p| p.slot).collect();
    let candidates = slot_nodes.iter().filter(|p| moves.contains(&p.slot));
    let placed: BTreeSet<u32> = candidates.clone().filter(|p| !p.leaving).map(|p| p.slot).collect();
    let ready: BTreeSet<u32> = candidates.filter(ready).map(|p| p.slot).collect();
    let stopped = |p: &SlotNode| {
        // A final end must reach the log before a successor can start.
        let idle = |s: &ObservedTask| {
            (s.state.is_end() || s.state == TaskState::Accepted)
                && !s.fit
                && !job::is_final_on_old_node(service, p.slot, &s.status())
        };
        stops_first && placed.contains(&p.slot) && p.seen.as_ref().is_some_and(idle)
    };
    let mut out: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
    for p in slot_nodes
        .iter()
        .filter(|p| p.leaving && (ready.contains(&p.slot) || stopped(p)))
    {
        out.entry(p.node).or_default().push(p.slot);
    }
    let release = |(node, slots): (NodeId, Vec<u32>)| Command::Release {
        service: name.clone(),
        node,
        slots: SlotSet::from_iter(slots),
    };
    out.into_iter().map(release).collect()
}
