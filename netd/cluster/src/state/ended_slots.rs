//! Tracks the slots of ordinary services whose task has ended and must not restart. `jobs` does that for jobs.
//!
//! A *slot* is a numbered replica. `Intent.jobs` lists the ended ones, and no node starts them. Such a slot stays
//! on its node, so that a rolling update reaches it. Only that update may move it: if the node cannot keep it, it is
//! placed nowhere. An update reaches only slots that have a node; those that it has yet to reach are *pending*.
//!
//! Old logs record ends only for jobs. They lack [`super::Command::EndTasks`], the only command that
//! lists a slot here, so they replay with the same result. `index` is always the log index of the current command.

use model::{
    Name, NodeId, ServiceSpec,
    intent::{JobProgress, Placed, Service, SlotSet, slots},
};

use super::{Applied, CommandRefusal, JobEnds, State, graceful_move};
use crate::{job, placement, stored};

impl State {
    /// The record of a service's ended slots. `None` if it has none, or is a job.
    fn ends(&self, name: &Name) -> Option<&JobProgress> {
        let ends = self.intent.jobs.get(name)?;
        self.intent.services.get(name)?.spec.job.is_none().then_some(ends)
    }

    /// The slots that have completed or failed for good. Empty for a job.
    pub(super) fn ended_slots(&self, name: &Name) -> SlotSet {
        let ends = self.ends(name);
        ends.map_or_else(SlotSet::default, |ends| slots::union(&ends.completed, &ends.failed))
    }

    /// Records the reported ends. Skips a slot that is not on the reporting node, runs another generation, has
    /// ended already, or exists only for the duration of an update.
    pub(super) fn end_tasks(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        ends: &JobEnds,
    ) -> Result<Applied, CommandRefusal> {
        let Some(service) = self
            .intent
            .services
            .get(name)
            .filter(|service| service.spec.job.is_none())
        else {
            return Ok(Applied::Unchanged);
        };

        let before = self.ends(name).cloned().unwrap_or_default();
        let mut progress = before.clone();
        let mut ignored = self.ended_slots(name);
        if let Some(rollout) = &service.rollout {
            ignored = slots::union(&ignored, &rollout.surge);
        }

        for (reported, recorded) in [
            (&ends.completed, &mut progress.completed),
            (&ends.failed, &mut progress.failed),
        ] {
            for (node, reported) in reported {
                let candidates = slots::minus(
                    &slots::intersection(reported, &self.held_slots_on(name, *node)),
                    &ignored,
                );
                let ended = slots_of_generation(service, generation, &candidates);
                if !ended.is_empty() {
                    ignored = slots::union(&ignored, &ended);
                    *recorded = slots::union(recorded, &ended);
                    graceful_move::merge_into(&mut progress.ran_on, Placed::from([(*node, ended)]));
                }
            }
        }

        if progress == before {
            return Ok(Applied::Unchanged);
        }
        self.intent_mut(index).jobs.insert(name.clone(), progress);
        self.place_all(index, [name.clone()]);
        if job::ended_reservations(&self.intent).next().is_some() {
            self.place_waiting(index);
        }
        Ok(Applied::Done)
    }

    /// The slots that are placed on `node`, or still run there while they move away.
    fn held_slots_on(&self, name: &Name, node: NodeId) -> SlotSet {
        let maps = [&self.intent.placements, &self.intent.leaving];
        slots::union_all(maps.into_iter().filter_map(|map| map.get(name)?.get(&node)))
    }

    /// Erases the record that the `selected` slots have ended. Those that the service still needs then run again.
    pub(super) fn forget_ends(&mut self, index: u64, name: &Name, selected: &SlotSet) {
        if slots::intersection(&self.ended_slots(name), selected).is_empty() {
            return;
        }

        let mut ends = self.ends(name).cloned().unwrap_or_default();
        ends.completed = slots::minus(&ends.completed, selected);
        ends.failed = slots::minus(&ends.failed, selected);
        graceful_move::extract_slots(&mut ends.ran_on, selected);

        let jobs = &mut self.intent_mut(index).jobs;
        if ends == JobProgress::default() {
            jobs.remove(name);
        } else {
            jobs.insert(name.clone(), ends);
        }
    }

    /// Takes the `selected` slots out of the placement, and all ended ones off the nodes that they were leaving.
    fn unplace_ended(&mut self, index: u64, name: &Name, selected: &SlotSet) {
        let ended = self.ended_slots(name);
        self.unplace_slots(index, name, selected, &ended);
    }

    /// Prepares a service's ended slots for its placement, by evicting those that cannot stay on their node.
    ///
    /// An evicted slot normally stays ended. A pending one is owed another run, but without a node the update would
    /// never reach it. So it leaves the update and its end is forgotten, and the placement treats it as a new slot.
    pub(super) fn reconcile_ends_with_nodes(&mut self, index: u64, name: &Name) {
        let Some((ends, service)) = self.ends(name).zip(self.intent.services.get(name)) else {
            return;
        };

        let staying = self.ended_slots_that_may_stay(name, service, ends);
        let evicted = slots::minus(&self.ended_slots(name), &staying);
        let newly_evicted = slots::intersection(&evicted, &self.held_slots(name));
        let owed_a_run = slots::intersection(&newly_evicted, &pending_slots(service));

        self.unplace_ended(index, name, &evicted);
        if !owed_a_run.is_empty() {
            self.forget_ends(index, name, &owed_a_run);
            self.remove_from_pending(index, name, &owed_a_run);
        }
    }

    /// The ended slots that are placed on the node that ran them, if the placement rules let that node keep a slot.
    fn ended_slots_that_may_stay(&self, name: &Name, service: &Service, ends: &JobProgress) -> SlotSet {
        let request = self.placement_request(name, service);
        let mut staying = Vec::new();
        for host in self.candidate_nodes(name) {
            if placement::may_keep(&host, &request)
                && let Some(ran_here) = ends.ran_on.get(&host.id)
                && let Some(placed_here) = self.intent.slots(name, host.id)
            {
                staying.push(slots::intersection(ran_here, placed_here));
            }
        }
        slots::union_all(&staying)
    }

    /// Makes the service's update treat the `selected` slots as already reached.
    fn remove_from_pending(&mut self, index: u64, name: &Name, selected: &SlotSet) {
        let intent = self.intent();
        if let Some(service) = self.intent_mut(index).services.get_mut(name)
            && let Some(rollout) = &mut service.rollout
        {
            for group in &mut rollout.pending {
                group.slots = slots::minus(&group.slots, selected);
            }
            crate::volumes::replica_files::drop_unused_templates(&intent, name, &mut rollout.pending);
        }
    }

    /// Whether an ordinary service has any ended slot.
    pub(super) fn has_ended_slots(&self, name: &Name) -> bool {
        self.ends(name).is_some()
    }

    /// Removes the ended slots that the `new` specification has no place for, and lets those run again that it asks
    /// to. If the service had any ended slot, the caller must place it afterwards.
    pub(super) fn reconcile_ends_with_spec(&mut self, index: u64, name: &Name, old: &Service, new: &ServiceSpec) {
        let Some(ends) = self.ends(name).cloned() else {
            return;
        };
        let ended = self.ended_slots(name);
        let without_node = slots::minus(&ended, &self.placed_slots(name));

        let surplus = surplus_slots(&ended, &old.spec, new);
        self.unplace_ended(index, name, &surplus);
        self.forget_ends(index, name, &surplus);

        match TaskChange::between(&old.spec, new) {
            // All slots run again. The update sees to those that have a node, when it reaches them.
            TaskChange::Replace => self.forget_ends(index, name, &without_node),
            TaskChange::RulesOnly => {
                // New rules are no reason for another run, so put the slots out of this update's reach. Those that
                // are pending from an earlier update are still owed their run.
                self.unplace_ended(index, name, &slots::minus(&ended, &pending_slots(old)));
                self.forget_restartable_ends(index, name, &ends, new);
            }
            TaskChange::Keep => self.forget_restartable_ends(index, name, &ends, new),
        }
    }

    /// Forgets the ends after which the restart policy of `spec` would have started another task.
    fn forget_restartable_ends(&mut self, index: u64, name: &Name, ends: &JobProgress, spec: &ServiceSpec) {
        if !spec.can_complete() {
            self.forget_ends(index, name, &ends.completed);
        }
        // Whether failures end a slot depends on whether the service follows Swarm's rules. A stored service may
        // imply that by other settings, and every manager must come to the same result.
        if !job::can_fail(&stored::with_legacy_behaviour(spec)) {
            self.forget_ends(index, name, &ends.failed);
        }
    }
}

/// What a change of a service's specification does to its running tasks.
pub(super) enum TaskChange {
    /// They run on, and no update starts.
    Keep,
    /// An update gives them a new health check or new placement rules.
    RulesOnly,
    /// An update replaces them.
    Replace,
}

impl TaskChange {
    /// Classifies the change from `old` to `new`.
    ///
    /// To have new rules applied in batches, netd changes the hidden environment variable [`ServiceSpec::RULES`].
    /// [`ServiceSpec::replaces`] counts that like any other variable, so it is first asked without it.
    pub(super) fn between(old: &ServiceSpec, new: &ServiceSpec) -> Self {
        if without_rules_variable(old).replaces(&without_rules_variable(new)) {
            Self::Replace
        } else if old.replaces(new) {
            Self::RulesOnly
        } else {
            Self::Keep
        }
    }
}

fn without_rules_variable(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.env.remove(ServiceSpec::RULES);
    spec
}

/// Those of the `ended` slots that cease to exist when `new` replaces `old`.
fn surplus_slots(ended: &SlotSet, old: &ServiceSpec, new: &ServiceSpec) -> SlotSet {
    // A global service numbers its slots by node, so the numbers lose their meaning in another mode.
    if old.mode != new.mode {
        return ended.clone();
    }

    // Scaling down removes ended slots before running ones.
    let count = old.replicas.saturating_sub(new.replicas);
    let (_, highest) = slots::split_highest(ended, count.min(ended.len()));
    highest
}

/// The slots that an update has not reached.
fn pending_slots(service: &Service) -> SlotSet {
    slots::union_all(
        service
            .rollout
            .iter()
            .flat_map(|rollout| &rollout.pending)
            .map(|group| &group.slots),
    )
}

/// Those of `among` whose template has this generation.
fn slots_of_generation(service: &Service, generation: u64, among: &SlotSet) -> SlotSet {
    if generation == service.generation {
        return slots::minus(among, &pending_slots(service));
    }
    let mut groups = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    let group = groups.find(|group| group.generation == generation);
    group.map_or_else(SlotSet::default, |group| slots::intersection(among, &group.slots))
}
