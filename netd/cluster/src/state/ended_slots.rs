//! Slots of a lasting service that have ended for good. `Intent.jobs` lists them, and no node starts them.
//!
//! Such a slot stays on its node, so that an update runs it there again. It never moves: if the node cannot keep it, it
//! is placed nowhere.
//!
//! Only [`super::Command::EndTasks`] lists one, so nothing here changes the result of an older log.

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
    /// A lasting service's ended slots.
    fn ends(&self, name: &Name) -> Option<&JobProgress> {
        let ends = self.intent.jobs.get(name)?;
        self.intent.services.get(name)?.spec.job.is_none().then_some(ends)
    }

    pub(super) fn ended_slots(&self, name: &Name) -> SlotSet {
        let ends = self.ends(name);
        ends.map_or_else(SlotSet::default, |ends| slots::union(&ends.completed, &ends.failed))
    }

    pub(super) fn end_tasks(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        ends: &JobEnds,
    ) -> Result<Applied, CommandRefusal> {
        let Some(service) = self.intent.services.get(name).filter(|s| s.spec.job.is_none()) else {
            return Ok(Applied::Unchanged);
        };
        let before = self.ends(name).cloned().unwrap_or_default();
        let mut progress = before.clone();
        let mut ignored = self.ended_slots(name);
        if let Some(rollout) = &service.rollout {
            ignored = slots::union(&ignored, &rollout.surge);
        }
        for (reported, set) in [
            (&ends.completed, &mut progress.completed),
            (&ends.failed, &mut progress.failed),
        ] {
            for (node, reported) in reported {
                let own = slots::minus(&slots::common(reported, &self.held_on(name, *node)), &ignored);
                let ended = of_generation(service, generation, &own);
                if !ended.is_empty() {
                    ignored = slots::union(&ignored, &ended);
                    *set = slots::union(set, &ended);
                    graceful_move::join(&mut progress.ran_on, Placed::from([(*node, ended)]));
                }
            }
        }
        if progress == before {
            return Ok(Applied::Unchanged);
        }
        self.change(index).jobs.insert(name.clone(), progress);
        self.place_all(index, [name.clone()]);
        Ok(Applied::Done)
    }

    fn held_on(&self, name: &Name, node: NodeId) -> SlotSet {
        let maps = [&self.intent.placements, &self.intent.leaving];
        slots::all(maps.into_iter().filter_map(|map| map.get(name)?.get(&node)))
    }

    /// Lets these slots run again.
    pub(super) fn revive(&mut self, index: u64, name: &Name, which: &SlotSet) {
        if slots::common(&self.ended_slots(name), which).is_empty() {
            return;
        }
        let mut ends = self.ends(name).cloned().unwrap_or_default();
        ends.completed = slots::minus(&ends.completed, which);
        ends.failed = slots::minus(&ends.failed, which);
        graceful_move::take(&mut ends.ran_on, which);
        let jobs = &mut self.change(index).jobs;
        match ends == JobProgress::default() {
            true => jobs.remove(name),
            false => jobs.insert(name.clone(), ends),
        };
    }

    /// Takes slots out of the placement, and all ended ones off the nodes that they were leaving.
    fn unplace_ended(&mut self, index: u64, name: &Name, which: &SlotSet) {
        let (each, ended) = (self.reserve(name), self.ended_slots(name));
        let [placed, leaving] = [&self.intent.placements, &self.intent.leaving].map(|map| map.get(name).cloned());
        let [placed, leaving] = [(placed, which), (leaving, &ended)].map(|(before, which)| {
            let before = before.unwrap_or_default();
            let mut now = Placed::clone(&before);
            graceful_move::take(&mut now, which);
            self.count(&before, &now, each);
            now
        });
        graceful_move::put(self, index, |i| &i.placements, |i| &mut i.placements, name, placed);
        graceful_move::put(self, index, |i| &i.leaving, |i| &mut i.leaving, name, leaving);
    }

    /// Takes ended slots off every node but the one that ran them, and off that if it cannot keep them.
    pub(super) fn evict_ended(&mut self, index: u64, name: &Name) {
        let Some((ends, service)) = self.ends(name).zip(self.intent.services.get(name)) else {
            return;
        };
        let (ask, none) = (self.request(name, service), Placed::new());
        let hosts = self.hosts(name, [&none, &none], &none, Default::default());
        let able = hosts.iter().filter(|host| placement::may_keep(host, &ask));
        let kept = able.filter_map(|host| {
            Some(slots::common(
                ends.ran_on.get(&host.id)?,
                self.intent.slots(name, host.id)?,
            ))
        });
        let evicted = slots::minus(&self.ended_slots(name), &slots::all(&kept.collect::<Vec<_>>()));
        let maps = [&self.intent.placements, &self.intent.leaving];
        let held = slots::all(
            maps.into_iter()
                .filter_map(|map| map.get(name))
                .flat_map(|p| p.values()),
        );
        let asked_again = slots::common(&slots::common(&evicted, &held), &pending(service));
        self.unplace_ended(index, name, &evicted);
        if asked_again.is_empty() {
            return;
        }
        // The update would have run them again, but reaches only slots that have a node.
        self.revive(index, name, &asked_again);
        if let Some(rollout) = self
            .change(index)
            .services
            .get_mut(name)
            .and_then(|s| s.rollout.as_mut())
        {
            for group in &mut rollout.pending {
                group.slots = slots::minus(&group.slots, &asked_again);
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
        let placed = slots::all(self.intent.placements.get(name).into_iter().flat_map(|p| p.values()));
        let removed = match old.spec.mode == spec.mode {
            // Scaling down removes ended slots before running ones.
            true => slots::split_highest(&ended, old.spec.replicas.saturating_sub(spec.replicas).min(ended.len())).1,
            false => ended.clone(),
        };
        self.unplace_ended(index, name, &removed);
        self.revive(index, name, &removed);
        if asks_for_new_tasks(&old.spec, spec) {
            // The update revives the others when it reaches them.
            self.revive(index, name, &slots::minus(&ended, &placed));
            return true;
        }
        if old.spec.replaces(spec) {
            // Only the rules for running tasks change. Their update must not reach the ended ones.
            self.unplace_ended(index, name, &slots::minus(&ended, &pending(old)));
        }
        if !job::can_complete(spec) {
            self.revive(index, name, &ends.completed);
        }
        if !job::can_fail(&behaviour::as_in_the_log(spec)) {
            self.revive(index, name, &ends.failed);
        }
        true
    }
}

fn asks_for_new_tasks(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    let [old, new] = [old, new].map(|spec| {
        let mut spec = spec.clone();
        spec.env.remove(ServiceSpec::RULES);
        spec
    });
    old.replaces(&new)
}

/// The slots that an update has not reached.
fn pending(service: &Service) -> SlotSet {
    slots::all(
        service
            .rollout
            .iter()
            .flat_map(|r| &r.pending)
            .map(|group| &group.slots),
    )
}

/// Those of `among` whose template has this generation.
fn of_generation(service: &Service, generation: u64, among: &SlotSet) -> SlotSet {
    if generation == service.generation {
        return slots::minus(among, &pending(service));
    }
    let mut groups = service.rollout.iter().flat_map(|r| &r.pending);
    let group = groups.find(|group| group.generation == generation);
    group.map_or_else(SlotSet::default, |group| slots::common(among, &group.slots))
}
