//! Commands of rolling updates and rollbacks.
//!
//! A change that replaces tasks gives the service a new *generation*, and starts a [`Rollout`]. The log records only
//! which slots are still *pending*: they run an older specification, their *template*. The leader observes the tasks,
//! and sets the pace by proposing which slots advance. *Surge* slots are additional ones, which let new tasks start
//! before the old ones stop.

use model::{
    Intent, Name, NodeId, PRE_START_LABEL, ServiceSpec,
    data_rules::DataRules,
    fields::Patch,
    https::routes_of,
    intent::{
        Availability, Pending, Rollout, RolloutState, Service, SlotSet,
        slots::{intersection, minus, union_all},
    },
    pushed_image,
};

use super::{Applied, Cause, CommandRefusal, GuardedRollback, RolloutEnd, State};
use crate::{
    moves,
    stored::Rules,
    volumes::replica_files::{drop_unused_templates, writes_files},
};

/// Maximum number of old templates in one rollout. This limits how many updates can interrupt each other.
const MAX_PENDING: usize = 8;
/// The reason for a rollout's end is cut to this length.
const MAX_MESSAGE_CHARS: usize = 1000;

/// Refuses a replacement that is based on revision `seen` of a service.
pub fn changed_meanwhile(name: &Name, changed: u64, seen: u64) -> CommandRefusal {
    CommandRefusal::conflict(
        Cause::new("changed", "service", name),
        format!("{name} was changed meanwhile (revision {changed}, but the request is based on revision {seen})"),
        format!("netctl service inspect {name}\nthen make the change again"),
    )
}

impl State {
    /// Replaces a service's specification, unless the service has changed since the revision `seen`.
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

        let replaces_tasks = old.spec.replaces(spec);
        let applied = self.put_service(index, name, spec.clone(), Some(old))?;
        // The new tasks may well start where the old ones could not. But an update that has the choice must not move a
        // working task there.
        let has_no_choice = self.service(name)?.problem.is_some() || !Rules::of(&self.intent).paces_moves;
        if replaces_tasks && has_no_choice {
            self.stop_avoiding_nodes(index, name);
        }
        self.resume_rollout(index, name);
        Ok(applied)
    }

    /// Resumes a paused rollout at the operator's request.
    fn resume_rollout(&mut self, index: u64, name: &Name) {
        let paused = |rollout: &Rollout| rollout.is_open() && !rollout.is_moving();
        let service = self.intent.services.get(name);
        if service.and_then(|service| service.rollout.as_ref()).is_some_and(paused)
            && let Some(service) = self.intent_mut(index).services.get_mut(name)
            && let Some(rollout) = &mut service.rollout
        {
            rollout.state = if rollout.is_rollback() {
                RolloutState::RollbackStarted
            } else {
                RolloutState::Updating
            };
            rollout.message.clear();
            // Counts as a change: earlier readers have not seen the rollout resume.
            service.changed = index;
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
        // Drop the result of a finished rollout, unless it keeps the former template of a held update.
        let earlier = old
            .rollout
            .as_ref()
            .filter(|rollout| rollout.is_open() || keeps_former_template(&rollout.pending));
        if !old.spec.replaces(spec) {
            return Ok((old.generation, earlier.cloned()));
        }

        // The slots that were up to date become pending, beside those that an earlier update has not reached.
        let existing = self.held_slots(name);
        let mut pending: Vec<Pending> = earlier.map(|rollout| rollout.pending.clone()).unwrap_or_default();
        let on_old_spec = minus(&existing, &union_all(pending.iter().map(|group| &group.slots)));
        pending.insert(
            0,
            Pending {
                spec: Box::new(old.spec.clone()),
                generation: old.generation,
                slots: on_old_spec,
            },
        );
        drop_unused_templates(&self.intent, name, &mut pending);

        // Leave slots that already run this template, so that reverting half-way costs half the work.
        let same = pending.iter().position(|group| !group.spec.replaces(spec));
        let generation = same.map_or(index, |position| pending.remove(position).generation);
        let versions = pending.iter().filter(|group| !group.slots.is_empty()).count();
        if versions > MAX_PENDING {
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "service", name),
                format!("tasks of {name} run {versions} different versions already, left by overlapping updates"),
                format!("wait for the change that is being carried out, or netctl service rollback {name}"),
            ));
        }

        if existing.is_empty() && !keeps_former_template(&pending) {
            return Ok((generation, None));
        }
        let rollout = Rollout {
            state: RolloutState::Updating,
            pending,
            surge: earlier.map(|rollout| rollout.surge.clone()).unwrap_or_default(),
            message: String::new(),
        };
        Ok((generation, Some(rollout)))
    }

    /// Restores the previous specification at a user's request. A second rollback undoes the first.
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
        self.mark_as_rollback(index, name, Some(abandoned), String::new());
        Ok(applied)
    }

    /// Ends a failed update with the specification that the leader has computed. Pauses if that is invalid.
    pub(super) fn roll_back_to(&mut self, index: u64, rollback: &GuardedRollback) -> Result<Applied, CommandRefusal> {
        let name = &rollback.service;
        let Some(old) = self.service_in_rollout(name, rollback.generation).cloned() else {
            return Ok(Applied::Unchanged);
        };
        if old.changed != rollback.seen {
            return Err(changed_meanwhile(name, old.changed, rollback.seen));
        }
        self.check_added_routes_are_free(&old.spec, &rollback.spec)?;

        let mut message: String = rollback.reason.chars().take(MAX_MESSAGE_CHARS).collect();
        if let Err(refusal) = self.put_service(index, name, rollback.spec.clone(), Some(old)) {
            message.push_str(&format!("; it cannot go back: {}", refusal.message));
            return self.end_rollout(index, name, rollback.generation, RolloutEnd::Paused, &message);
        }

        if !rollback.kept.is_empty() {
            message.push_str(&format!("; the rollback keeps {}", rollback.kept.join(", and ")));
        }
        // The failed spec must not become the next rollback target.
        self.mark_as_rollback(index, name, None, message);
        Ok(Applied::Done)
    }

    /// Refuses a rollback if another service has taken one of its routes since the leader planned it.
    fn check_added_routes_are_free(&self, old: &ServiceSpec, new: &ServiceSpec) -> Result<(), CommandRefusal> {
        let held = routes_of(old);
        for key in routes_of(new).keys().filter(|key| !held.contains_key(key)) {
            let mut services = self.intent.services.iter();
            if let Some((holder, _)) = services.find(|(_, other)| routes_of(&other.spec).contains_key(key)) {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "service", holder),
                    format!("https://{key} leads to the service {holder}"),
                    "netctl https ls",
                ));
            }
        }
        Ok(())
    }

    /// Marks the rollout that just started as a rollback, and makes `previous` the target of the next one.
    fn mark_as_rollback(&mut self, index: u64, name: &Name, previous: Option<ServiceSpec>, message: String) {
        let Some(service) = self.intent_mut(index).services.get_mut(name) else {
            return;
        };
        service.previous = previous.map(Box::new);

        let open = service.rollout.as_ref().is_some_and(Rollout::is_open);
        let rollout = service.rollout.get_or_insert_with(|| Rollout {
            state: RolloutState::RollbackCompleted,
            pending: Vec::new(),
            surge: SlotSet::default(),
            message: String::new(),
        });
        rollout.state = if open {
            RolloutState::RollbackStarted
        } else {
            RolloutState::RollbackCompleted
        };
        rollout.message = message;

        // The former tasks may well start where the new ones could not.
        if Rules::of(&self.intent).paces_moves {
            self.stop_avoiding_nodes(index, name);
        }
    }

    /// Returns the service if it is rolling out `generation`, and is neither paused nor finished.
    fn service_in_rollout(&self, name: &Name, generation: u64) -> Option<&Service> {
        let service = self.intent.services.get(name)?;
        let rollout = service.rollout.as_ref()?;
        (service.generation == generation && rollout.is_moving()).then_some(service)
    }

    /// Switches `slots` to the new generation, and replaces the set of surge slots.
    pub(super) fn advance_rollout(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        slots: &SlotSet,
        surge: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let Some(service) = self.service_in_rollout(name, generation) else {
            return Ok(Applied::Unchanged);
        };
        let Some(before) = service.rollout.clone() else {
            return Ok(Applied::Unchanged);
        };

        let mut rollout = before.clone();
        for group in &mut rollout.pending {
            group.slots = minus(&group.slots, slots);
        }
        drop_unused_templates(&self.intent, name, &mut rollout.pending);

        // A regular slot must not become a surge slot: its task would be stopped when the rollout ends.
        let regular = minus(&self.placed_slots(name), &rollout.surge);
        rollout.surge = minus(&minus(surge, &regular), &self.ended_slots(name));
        if rollout == before {
            return Ok(Applied::Unchanged);
        }

        let dropped = minus(&before.surge, &rollout.surge);
        let reached = intersection(slots, &union_all(before.pending.iter().map(|group| &group.slots)));
        let ended = self.find_movable_ended_slots(name, service, &reached);
        self.forget_ends(index, name, &reached);
        if let Some(service) = self.intent_mut(index).services.get_mut(name) {
            service.rollout = Some(rollout);
        }

        let freed = !dropped.is_empty();
        self.drop_surge(index, name, dropped);
        self.stop_leaving_writers(index, name, &reached)?;
        self.place_anew(index, name, &ended);
        if freed {
            self.place_waiting(index);
        }
        Ok(Applied::Done)
    }

    /// Returns those of the `reached` slots that have ended, and whose next task may get any node. The leader moves
    /// only the slots that have a task.
    fn find_movable_ended_slots(&self, name: &Name, service: &Service, reached: &SlotSet) -> SlotSet {
        let intent = &*self.intent;
        let ended = intersection(reached, &self.ended_slots(name));
        // A pushed image is only on the present nodes.
        let must_stay = service.rollout.as_ref().is_some_and(Rollout::is_rollback)
            || pushed_image::of_spec(&service.spec).is_some();
        if ended.is_empty() || must_stay || moves::is_tied_to_others(intent, name, service) {
            return SlotSet::default();
        }

        // A paused node would not take its slot back.
        let is_active = |id: &NodeId| {
            intent
                .nodes
                .get(id)
                .is_some_and(|node| node.availability == Availability::Active)
        };
        let placed = intent.placements.get(name).into_iter().flatten();
        let on_active_nodes = union_all(placed.filter(|(id, _)| is_active(id)).map(|(_, slots)| slots));
        let candidates = intersection(&ended, &on_active_nodes);
        candidates
            .iter()
            .filter(|slot| !moves::has_files(intent, name, service, *slot))
            .collect()
    }

    /// Ends the moves of the slots that an update has `reached`, if their new tasks keep files. On the node that it is
    /// leaving, such a task would write files that its successor lacks.
    fn stop_leaving_writers(&mut self, index: u64, name: &Name, reached: &SlotSet) -> Result<(), CommandRefusal> {
        let intent = self.intent();
        let spec = &self.service(name)?.spec;
        if DataRules::is_stay_in_finished_cluster(&intent, spec) && writes_files(&intent, name, spec) {
            for (node, _) in intent.leaving.get(name).into_iter().flatten() {
                self.release_leaving_slots(index, name, *node, reached)?;
            }
        }
        Ok(())
    }

    /// Completes, pauses or reverts a rollout. One that cannot be reverted, or is a rollback itself, pauses instead.
    pub(super) fn end_rollout(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        end: RolloutEnd,
        message: &str,
    ) -> Result<Applied, CommandRefusal> {
        let Some(old) = self.service_in_rollout(name, generation).cloned() else {
            return Ok(Applied::Unchanged);
        };
        let is_rollback = old.rollout.as_ref().is_some_and(Rollout::is_rollback);
        let mut message: String = message.chars().take(MAX_MESSAGE_CHARS).collect();

        if end == RolloutEnd::RolledBack && !is_rollback {
            let target = old.previous.clone();
            match target.map(|target| self.put_service(index, name, *target, Some(old.clone()))) {
                Some(Ok(_)) => {
                    // Automatic rollback: the failed spec must not become the next rollback target.
                    self.mark_as_rollback(index, name, None, message);
                    return Ok(Applied::Done);
                }
                Some(Err(e)) => message.push_str(&format!("; it cannot go back: {}", e.message)),
                None => message.push_str("; there is nothing to go back to"),
            }
        }

        // The message of a rollback names the guards that it has kept, which may be the cause of its own trouble.
        let earlier = old.rollout.as_ref().map_or("", |rollout| &rollout.message);
        let keeps_reason = Rules::of(&self.intent).keeps_reason_of_failed_update;
        if keeps_reason && is_rollback && !message.is_empty() && !earlier.is_empty() {
            message.push_str(&format!("; the update had failed too: {earlier}"));
        }

        let completed = end == RolloutEnd::Completed;
        // The message of a completed rollout lists its tolerated failures.
        if completed && message.is_empty() {
            self.end_mount_changes(index, name);
        }

        let mut ended = old.rollout;
        let mut dropped = SlotSet::default();
        if let Some(rollout) = &mut ended {
            rollout.state = match (completed, is_rollback) {
                (true, false) => RolloutState::Completed,
                (true, true) => RolloutState::RollbackCompleted,
                (false, false) => RolloutState::Paused,
                (false, true) => RolloutState::RollbackPaused,
            };
            if completed {
                for group in &mut rollout.pending {
                    group.slots = SlotSet::default();
                }
                drop_unused_templates(&self.intent, name, &mut rollout.pending);
                dropped = std::mem::take(&mut rollout.surge);
            }
            // Keep the reason for the rollback visible.
            if !message.is_empty() {
                rollout.message = message;
            }
        }
        if let Some(service) = self.intent_mut(index).services.get_mut(name) {
            service.rollout = ended;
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

    /// Stops moved slots on their old `node`, once the leader has seen them ready on the new one.
    pub(super) fn release_leaving_slots(
        &mut self,
        index: u64,
        name: &Name,
        node: NodeId,
        slots: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let leaving = self.intent.leaving.get(name);
        let Some(on_node) = leaving.and_then(|l| l.get(&node)) else {
            return Ok(Applied::Unchanged);
        };

        // A slot placed nowhere else keeps running. It may have lost its new node since the leader saw it ready.
        let kept = minus(on_node, &intersection(slots, &self.placed_slots(name)));
        if kept == *on_node {
            return Ok(Applied::Unchanged);
        }

        self.edit_leaving(index, name, |leaving| {
            leaving.insert(node, kept);
        });
        // Unplaced slots may be waiting for the freed resources.
        self.place_waiting(index);
        Ok(Applied::Done)
    }
}

/// Whether a group is there only because a replica may return to its template while its update is held.
fn keeps_former_template(pending: &[Pending]) -> bool {
    pending.iter().any(|group| group.slots.is_empty())
}

/// The rollback target after a change from `old` to `spec`. An update skips the stop for its `pre_start`.
pub(super) fn rollback_target(intent: &Intent, old: &Service, spec: &ServiceSpec) -> ServiceSpec {
    let mut target = last_proven_spec(old, spec);
    let follows_pre_start = old.spec.replicas == 0
        && spec.replicas > 0
        && spec.labels.contains_key(PRE_START_LABEL)
        && old.spec.replaces(spec);
    if follows_pre_start && Rules::of(intent).rolls_back_past_pre_start {
        let before_stop = old.previous.as_ref().map(|previous| previous.replicas);
        target.replicas = before_stop.filter(|replicas| *replicas > 0).unwrap_or(spec.replicas);
    }
    target
}

/// The specification of `old`. During an update this is the one from before that update, because the newer one is
/// unproven.
fn last_proven_spec(old: &Service, spec: &ServiceSpec) -> ServiceSpec {
    let updating = old
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.is_open() && !rollout.is_rollback());
    let mut target = match &old.previous {
        Some(previous) if updating => ServiceSpec::clone(previous),
        _ => return old.spec.clone(),
    };

    if !old.spec.replaces(spec) {
        // A change that replaces no task, such as scaling, is no part of the update and must survive its rollback.
        // So copy each field that differs between `old.spec` and `spec` into the target.
        macro_rules! carry {
            ($($($field:ident).+),+) => {
                $(if old.spec$(.$field)+ != spec$(.$field)+ {
                    target$(.$field)+.clone_from(&spec$(.$field)+);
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
            lb,
            health,
            restart,
            update,
            rollback,
            placement,
            stop_grace_ms,
            drain_timeout_ms,
            attachable,
            source_ip,
            allow_from,
            timeouts,
            sticky
        );
        Patch::between(&old.spec, spec).apply(&mut target);
    }
    target
}
