//! Tracks the slots of ordinary services whose task has ended and must not restart. `jobs` does that for jobs.
//!
//! `Intent.jobs` lists these slots, and no node starts them. Such a slot stays on its node, so that an update *revives*
//! it there. It never moves: if the node cannot keep it, it is placed nowhere.
//!
//! Only [`super::Command::EndTasks`] lists a slot, so nothing here changes the result of a log from before 0.3.

use model::{
    Name, NodeId, ServiceSpec,
    intent::{JobProgress, Placed, Service, SlotSet},
};

use super::{Applied, CommandRefusal, JobEnds, State, graceful_move};
use crate::{
    behaviour, job,
    placement::{self, slots},
};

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
        Ok(Applied::Done)
    }

    fn held_slots_on(&self, name: &Name, node: NodeId) -> SlotSet {
        let maps = [&self.intent.placements, &self.intent.leaving];
        slots::union_all(maps.into_iter().filter_map(|map| map.get(name)?.get(&node)))
    }

    /// Lets these slots run again.
    pub(super) fn revive_slots(&mut self, index: u64, name: &Name, selected: &SlotSet) {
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

    /// Takes ended slots off every node but the one that ran them, and off that if it cannot keep them.
    pub(super) fn evict_ended(&mut self, index: u64, name: &Name) {
        let Some((ends, service)) = self.ends(name).zip(self.intent.services.get(name)) else {
            return;
        };

        let request = self.placement_request(name, service);
        let empty = Placed::new();
        let mut kept = Vec::new();
        for host in self.candidate_nodes(name, [&empty, &empty], &empty, Default::default()) {
            if placement::may_keep(&host, &request)
                && let Some(ran_here) = ends.ran_on.get(&host.id)
                && let Some(placed_here) = self.intent.slots(name, host.id)
            {
                kept.push(slots::intersection(ran_here, placed_here));
            }
        }

        let evicted = slots::minus(&self.ended_slots(name), &slots::union_all(&kept));
        let newly_evicted = slots::intersection(&evicted, &self.held_slots(name));
        let awaiting_update = slots::intersection(&newly_evicted, &pending_slots(service));
        self.unplace_ended(index, name, &evicted);
        if awaiting_update.is_empty() {
            return;
        }

        // The update would have run these slots again, but it reaches only slots that have a node.
        self.revive_slots(index, name, &awaiting_update);
        if let Some(service) = self.intent_mut(index).services.get_mut(name)
            && let Some(rollout) = &mut service.rollout
        {
            for group in &mut rollout.pending {
                group.slots = slots::minus(&group.slots, &awaiting_update);
            }
            rollout.pending.retain(|group| !group.slots.is_empty());
        }
    }

    /// Prepares the ended slots for a change from `old` to `spec`. Returns whether the service must be placed again.
    pub(super) fn revise_ends(&mut self, index: u64, name: &Name, old: &Service, spec: &ServiceSpec) -> bool {
        let Some(ends) = self.ends(name).cloned() else {
            return false;
        };
        let ended = self.ended_slots(name);
        let placed = self.placed_slots(name);

        let removed = if old.spec.mode == spec.mode {
            // Scaling down removes ended slots before running ones.
            let surplus = old.spec.replicas.saturating_sub(spec.replicas);
            let (_, highest) = slots::split_highest(&ended, surplus.min(ended.len()));
            highest
        } else {
            ended.clone()
        };
        self.unplace_ended(index, name, &removed);
        self.revive_slots(index, name, &removed);

        if asks_for_new_tasks(&old.spec, spec) {
            // Revive the slots without a node at once. The update revives the others when it reaches them.
            self.revive_slots(index, name, &slots::minus(&ended, &placed));
            return true;
        }
        if old.spec.replaces(spec) {
            // Only the rules for running tasks change. Their update must not reach the ended ones.
            self.unplace_ended(index, name, &slots::minus(&ended, &pending_slots(old)));
        }

        // The new restart policy may not let a task end in the way that it did.
        if !job::can_complete(spec) {
            self.revive_slots(index, name, &ends.completed);
        }
        if !job::can_fail(&behaviour::with_legacy_behaviour(spec)) {
            self.revive_slots(index, name, &ends.failed);
        }
        true
    }
}

/// Whether the change replaces tasks for another reason than the marker [`ServiceSpec::RULES`].
fn asks_for_new_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let [old, new] = [old, new].map(|spec| {
        let mut spec = spec.clone();
        spec.env.remove(ServiceSpec::RULES);
        spec
    });
    old.replaces(&new)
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
