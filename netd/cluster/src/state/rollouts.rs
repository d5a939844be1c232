//! Commands of rolling updates and rollbacks.
//!
//! The log records only which slot ranges still run which template. The leader observes the tasks and sets the pace.

use model::{
    Name, NodeId, ServiceSpec,
    fields::Patch,
    intent::{Pending, Rollout, RolloutState, Service, SlotSet},
};

use super::{Applied, Cause, CommandRefusal, RolloutEnd, State, graceful_move};
use crate::placement::slots::{all, minus};

/// Maximum number of old templates in one rollout. This limits how many updates can interrupt each other.
const MAX_PENDING: usize = 8;
/// In characters.
const MAX_MESSAGE: usize = 1000;

/// Refuses a replacement that is based on revision `seen` of a service.
pub fn changed_meanwhile(name: &Name, changed: u64, seen: u64) -> CommandRefusal {
    CommandRefusal::conflict(
        Cause::new("changed", "service", name),
        format!("{name} was changed meanwhile (revision {changed}, but the request is based on revision {seen})"),
        format!("netctl service inspect {name}\nthen make the change again"),
    )
}

impl State {
    pub(super) fn replace_service(
        &mut self,
        index: u64,
        name: &Name,
        spec: &ServiceSpec,
        seen: u64,
    ) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        if old.changed != seen {
            return Err(changed_meanwhile(name, old.changed, seen));
        }
        // The new tasks may well start where the old ones could not.
        let forgives = old.spec.replaces(spec);
        let applied = self.put_service(index, name, spec.clone(), Some(old))?;
        if forgives {
            self.forgive(index, name);
        }
        self.resume(index, name);
        Ok(applied)
    }

    /// Resumes a paused rollout at the operator's request.
    fn resume(&mut self, index: u64, name: &Name) {
        let paused = |r: &Rollout| r.is_open() && !r.is_moving();
        let service = self.intent.services.get(name);
        if service.and_then(|s| s.rollout.as_ref()).is_some_and(paused)
            && let Some(s) = self.change(index).services.get_mut(name)
            && let Some(r) = &mut s.rollout
        {
            r.state = match r.is_rollback() {
                true => RolloutState::RollbackStarted,
                false => RolloutState::Updating,
            };
            r.message.clear();
            // Counts as a change: earlier readers have not seen the rollout resume.
            s.changed = index;
        }
    }

    /// Computes the generation and the rollout that take the service to `spec`.
    pub(super) fn rollout_to(
        &self,
        index: u64,
        name: &Name,
        old: &Service,
        spec: &ServiceSpec,
    ) -> Result<(u64, Option<Rollout>), CommandRefusal> {
        if !old.spec.replaces(spec) {
            // Drop the result of a finished rollout.
            return Ok((old.generation, old.rollout.clone().filter(Rollout::is_open)));
        }
        let maps = [&self.intent.placements, &self.intent.leaving];
        let there = all(maps.into_iter().filter_map(|m| m.get(name)).flat_map(|p| p.values()));
        let open = old.rollout.as_ref().filter(|r| r.is_open());
        let mut pending: Vec<Pending> = open.map(|r| r.pending.clone()).unwrap_or_default();
        let done = minus(&there, &all(pending.iter().map(|p| &p.slots)));
        if !done.is_empty() {
            pending.insert(
                0,
                Pending {
                    spec: Box::new(old.spec.clone()),
                    generation: old.generation,
                    slots: done,
                },
            );
        }
        // Leave slots that already run this template, so that reverting half-way costs half the work.
        let same = pending.iter().position(|p| !p.spec.replaces(spec));
        let generation = same.map_or(index, |at| pending.remove(at).generation);
        if pending.len() > MAX_PENDING {
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "service", name),
                format!(
                    "tasks of {name} run {} different versions already, left by overlapping updates",
                    pending.len()
                ),
                format!("wait for the change that is being carried out, or netctl service rollback {name}"),
            ));
        }
        let rollout = (!there.is_empty()).then(|| Rollout {
            state: RolloutState::Updating,
            pending,
            surge: open.map(|r| r.surge.clone()).unwrap_or_default(),
            message: String::new(),
        });
        Ok((generation, rollout))
    }

    pub(super) fn rollback(&mut self, index: u64, name: &Name) -> Result<Applied, CommandRefusal> {
        let old = self.service(name)?.clone();
        let Some(target) = old.previous.clone() else {
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "service", name),
                format!("{name} has nothing to go back to: it was not changed, or has gone back already"),
                format!("netctl service inspect {name}"),
            ));
        };
        let abandoned = old.spec.clone();
        let applied = self.put_service(index, name, *target, Some(old))?;
        self.turn_back(index, name, Some(abandoned), String::new());
        Ok(applied)
    }

    /// Marks the rollout that just started as a rollback.
    fn turn_back(&mut self, index: u64, name: &Name, previous: Option<ServiceSpec>, message: String) {
        let Some(s) = self.change(index).services.get_mut(name) else {
            return;
        };
        s.previous = previous.map(Box::new);
        let open = s.rollout.as_ref().is_some_and(Rollout::is_open);
        let rollout = s.rollout.get_or_insert_with(|| Rollout {
            state: RolloutState::RollbackCompleted,
            pending: Vec::new(),
            surge: SlotSet::default(),
            message: String::new(),
        });
        rollout.state = match open {
            true => RolloutState::RollbackStarted,
            false => RolloutState::RollbackCompleted,
        };
        rollout.message = message;
    }

    /// Returns the service if its rollout to `generation` satisfies `fits`.
    fn rolling(&self, name: &Name, generation: u64, fits: impl Fn(&Rollout) -> bool) -> Option<&Service> {
        let service = self.intent.services.get(name)?;
        let rollout = service.rollout.as_ref()?;
        (service.generation == generation && fits(rollout)).then_some(service)
    }

    pub(super) fn advance(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        slots: &SlotSet,
        surge: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let Some(service) = self.rolling(name, generation, Rollout::is_moving) else {
            return Ok(Applied::Unchanged);
        };
        let Some(before) = service.rollout.clone() else {
            return Ok(Applied::Unchanged);
        };
        let mut rollout = before.clone();
        for p in &mut rollout.pending {
            p.slots = minus(&p.slots, slots);
        }
        rollout.pending.retain(|p| !p.slots.is_empty());
        // A regular slot must not become a surge slot: its task would be stopped when the rollout ends.
        let mine = self.intent.placements.get(name);
        let taken = minus(&all(mine.into_iter().flat_map(|p| p.values())), &rollout.surge);
        rollout.surge = minus(&minus(surge, &taken), &self.ended_slots(name));
        if rollout == before {
            return Ok(Applied::Unchanged);
        }
        let dropped = minus(&before.surge, &rollout.surge);
        let reached = crate::placement::slots::common(slots, &all(before.pending.iter().map(|p| &p.slots)));
        self.revive(index, name, &reached);
        if let Some(s) = self.change(index).services.get_mut(name) {
            s.rollout = Some(rollout);
        }
        let freed = !dropped.is_empty();
        self.drop_surge(index, name, dropped);
        self.place(index, name);
        if freed {
            self.place_waiting(index);
        }
        Ok(Applied::Done)
    }

    pub(super) fn end_rollout(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        end: RolloutEnd,
        message: &str,
    ) -> Result<Applied, CommandRefusal> {
        let Some(old) = self.rolling(name, generation, Rollout::is_moving).cloned() else {
            return Ok(Applied::Unchanged);
        };
        let back = old.rollout.as_ref().is_some_and(Rollout::is_rollback);
        let mut message: String = message.chars().take(MAX_MESSAGE).collect();
        if end == RolloutEnd::RolledBack && !back {
            let target = old.previous.clone();
            match target.map(|t| self.put_service(index, name, *t, Some(old.clone()))) {
                Some(Ok(_)) => {
                    // Automatic rollback: the failed spec must not become the next rollback target.
                    self.turn_back(index, name, None, message);
                    return Ok(Applied::Done);
                }
                Some(Err(e)) => message.push_str(&format!("; it cannot go back: {}", e.message)),
                None => message.push_str("; there is nothing to go back to"),
            }
        }
        let Some(s) = self.change(index).services.get_mut(name) else {
            return Ok(Applied::Unchanged);
        };
        let mut dropped = SlotSet::default();
        if let Some(r) = &mut s.rollout {
            let completed = end == RolloutEnd::Completed;
            r.state = match (completed, back) {
                (true, false) => RolloutState::Completed,
                (true, true) => RolloutState::RollbackCompleted,
                (false, false) => RolloutState::Paused,
                (false, true) => RolloutState::RollbackPaused,
            };
            if completed {
                r.pending.clear();
                dropped = std::mem::take(&mut r.surge);
            }
            // Keep the reason for the rollback visible.
            if !message.is_empty() {
                r.message = message;
            }
        }
        let freed = !dropped.is_empty();
        self.drop_surge(index, name, dropped);
        self.place(index, name);
        self.release_unused(index, name);
        if freed {
            self.place_waiting(index);
        }
        Ok(Applied::Done)
    }

    pub(super) fn release(
        &mut self,
        index: u64,
        name: &Name,
        node: NodeId,
        slots: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let going = self.intent.leaving.get(name);
        let Some(has) = going.and_then(|l| l.get(&node)) else {
            return Ok(Applied::Unchanged);
        };
        // A slot placed nowhere else keeps running. It may have lost its new node since the leader saw it ready.
        let placed = self.intent.placements.get(name);
        let placed = all(placed.into_iter().flat_map(|p| p.values()));
        let kept = minus(has, &crate::placement::slots::common(slots, &placed));
        if kept == *has {
            return Ok(Applied::Unchanged);
        }
        let before = going.cloned().unwrap_or_default();
        let mut left = (*before).clone();
        left.insert(node, kept);
        self.count(&before, &left, self.reserve(name));
        graceful_move::put(self, index, |i| &i.leaving, |i| &mut i.leaving, name, left);
        // Unplaced slots may be waiting for the freed resources.
        self.place_waiting(index);
        Ok(Applied::Done)
    }
}

/// The rollback target after a change from `old` to `spec`. During an update this is the spec from before that update,
/// because the newer one is unproven.
pub(super) fn previous(old: &Service, spec: &ServiceSpec) -> ServiceSpec {
    let updating = old.rollout.as_ref().is_some_and(|r| r.is_open() && !r.is_rollback());
    let Some(before) = old.previous.as_ref().filter(|_| updating) else {
        return old.spec.clone();
    };
    let mut out = ServiceSpec::clone(before);
    if !old.spec.replaces(spec) {
        // Keep interim changes that do not replace tasks.
        macro_rules! carry {
            ($($($field:ident).+),+) => {
                $(if old.spec$(.$field)+ != spec$(.$field)+ {
                    out$(.$field)+.clone_from(&spec$(.$field)+);
                })+
            };
        }
        carry!(
            mode,
            replicas,
            labels,
            aliases,
            publish,
            endpoint_mode,
            traffic.lb,
            health,
            restart,
            update,
            rollback,
            placement,
            stop_grace_ms,
            drain_timeout_ms,
            attachable,
            traffic.source_ip,
            traffic.allow_from,
            traffic.timeouts,
            traffic.sticky
        );
        Patch::between(&old.spec.fields, &spec.fields).apply(&mut out.fields);
    }
    out
}
