//! Jobs in the log. A slot that has ended leaves the placement, and is not placed again until the service changes.

use model::{
    Name, NodeId, ServiceSpec,
    intent::{JobProgress, Placed, SlotSet},
    spec::Mode,
};

use super::{Applied, CommandRefusal, JobEnds, State, graceful_move};
use crate::placement::{PlacementRequest, slots};

impl State {
    pub(super) fn check_job(&self, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
        let old = self.intent.services.get(name);
        if old.is_some_and(|old| old.spec.job.is_some() != spec.job.is_some()) {
            return Err(CommandRefusal::invalid(
                format!("{name} cannot change between a job and a lasting service"),
                format!("netctl service rm {name}\nthen create it anew"),
            ));
        }
        match spec.job {
            Some(_) if !spec.has_tasks() => Err(CommandRefusal::invalid(
                format!("the job {name} has nothing to run"),
                format!("netctl service create {name} --mode replicated-job -- COMMAND"),
            )),
            Some(job) if job.max_concurrent.is_some() && spec.mode == Mode::Global => Err(CommandRefusal::invalid(
                format!("the global job {name} runs on all nodes at once"),
                "leave --max-concurrent out",
            )),
            _ => Ok(()),
        }
    }

    /// Narrows a request to the slots that may run now.
    pub(super) fn limit_job<'a>(&'a self, ask: &mut PlacementRequest<'a>, spec: &ServiceSpec) {
        if let Some(progress) = self.intent.jobs.get(ask.service) {
            ask.ended = slots::union(&progress.completed, &progress.failed);
        }
        let most = spec.job.and_then(|job| job.max_concurrent).map_or(u32::MAX, u32::from);
        ask.replicas = ask.replicas.saturating_sub(ask.ended.len()).min(most);
        // To be after a job means to wait for its success.
        for other in &mut ask.after {
            if let Some(job) = self.intent.services.get(other.name).filter(|s| s.spec.job.is_some()) {
                let over = other.placed.is_none() && job.problem.is_none();
                let progress = self.intent.jobs.get(other.name);
                other.placed = progress.filter(|p| over && p.failed.is_empty()).map(|p| &p.ran_on);
            } else if other.placed.is_none() {
                // A lasting service whose tasks have all ended may have lost its nodes since.
                other.placed = self.intent.jobs.get(other.name).map(|p| &p.ran_on);
            }
        }
    }

    pub(super) fn end_job_tasks(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        ends: &JobEnds,
    ) -> Result<Applied, CommandRefusal> {
        let service = self.intent.services.get(name);
        if !service.is_some_and(|s| s.spec.job.is_some() && s.generation == generation) {
            return Ok(Applied::Unchanged);
        }
        let before = self.intent.placements.get(name).cloned().unwrap_or_default();
        let mut placed = Placed::clone(&before);
        let mut progress = self.intent.jobs.get(name).cloned().unwrap_or_default();
        for (reported, set) in [
            (&ends.completed, &mut progress.completed),
            (&ends.failed, &mut progress.failed),
        ] {
            let own = |(node, ended): (&NodeId, &SlotSet)| Some(slots::common(placed.get(node)?, ended));
            let ended = slots::all(&reported.iter().filter_map(own).collect::<Vec<_>>());
            graceful_move::join(&mut progress.ran_on, graceful_move::take(&mut placed, &ended));
            *set = slots::union(set, &ended);
        }
        if placed == *before {
            return Ok(Applied::Unchanged);
        }
        let (unlisted, _) = slots::split_highest(&slots::all(progress.ran_on.values()), JobProgress::LISTED);
        graceful_move::take(&mut progress.ran_on, &unlisted);
        self.change(index).jobs.insert(name.clone(), progress);
        self.count(&before, &placed, self.reserve(name));
        graceful_move::put(self, index, |i| &i.placements, |i| &mut i.placements, name, placed);
        self.place_all(index, [name.clone()]);
        if self.job_made_room(name, &before) {
            self.place_waiting(index);
        }
        Ok(Applied::Done)
    }

    /// Whether a job has left a node since `before`, or has freed something there that other services can lack.
    pub(super) fn job_made_room(&self, name: &Name, before: &Placed) -> bool {
        let reserves = self.reserve(name) != Default::default();
        before.iter().any(|(node, had)| {
            let has = self.intent.slots(name, *node).map_or(0, SlotSet::len);
            let capped = self.intent.nodes.get(node).is_some_and(|n| n.max_tasks.is_some());
            has < had.len() && (has == 0 || reserves || capped)
        })
    }
}
