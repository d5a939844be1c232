//! Jobs: services whose tasks run to completion.
//!
//! The leader writes the ends of their tasks to the log. A slot that has ended moves from the placement to the job's
//! [`JobProgress`], and is not placed again until the service changes.

use model::{
    Name, ServiceSpec,
    intent::{JobProgress, Placed, SlotSet, slots},
    spec::Mode,
};

use super::{Applied, CommandRefusal, JobEnds, State, graceful_move};
use crate::placement::{OtherService, PlacementRequest};

impl State {
    /// Validates the settings of a job, and refuses to turn a job into an ordinary service or back.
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

    /// Narrows a placement request to the slots that may run now: those that have not ended, up to a job's limit of
    /// concurrent tasks. Also makes the request wait for the jobs that it names in `after`.
    pub(super) fn apply_job_rules<'a>(&'a self, request: &mut PlacementRequest<'a>, spec: &ServiceSpec) {
        if let Some(progress) = self.intent.jobs.get(request.service) {
            request.ended = slots::union(&progress.completed, &progress.failed);
        }
        let max_concurrent = spec.job.and_then(|job| job.max_concurrent).map_or(u32::MAX, u32::from);
        request.replicas = request.replicas.saturating_sub(request.ended.len()).min(max_concurrent);

        for dependency in &mut request.after {
            dependency.placed = self.placement_of_dependency(dependency);
        }
    }

    /// The placement that counts for a service named in `after`. `None` makes its dependants wait.
    fn placement_of_dependency<'a>(&'a self, dependency: &OtherService<'a>) -> Option<&'a Placed> {
        let progress = self.intent.jobs.get(dependency.name);
        match self.intent.services.get(dependency.name) {
            // To be after a job means to wait for its success.
            Some(job) if job.spec.job.is_some() => {
                let progress = progress?;
                let has_succeeded = dependency.placed.is_none() && job.problem.is_none() && progress.failed.is_empty();
                has_succeeded.then_some(&progress.ran_on)
            }
            // An ordinary service whose tasks have all ended may have lost its nodes since.
            _ => dependency.placed.or(progress.map(|progress| &progress.ran_on)),
        }
    }

    /// Records the ends of a job's tasks, and places its next slots.
    pub(super) fn end_job_tasks(
        &mut self,
        index: u64,
        name: &Name,
        generation: u64,
        ends: &JobEnds,
    ) -> Result<Applied, CommandRefusal> {
        let service = self.intent.services.get(name);
        if !service.is_some_and(|service| service.spec.job.is_some() && service.generation == generation) {
            return Ok(Applied::Unchanged);
        }

        let before = self.intent.placements.get(name).cloned().unwrap_or_default();
        let mut placed = Placed::clone(&before);
        let mut progress = self.intent.jobs.get(name).cloned().unwrap_or_default();
        for (reported, recorded) in [
            (&ends.completed, &mut progress.completed),
            (&ends.failed, &mut progress.failed),
        ] {
            // A node's report counts only for the slots that are placed on it.
            let by_node: Vec<_> = reported
                .iter()
                .filter_map(|(node, ended)| Some(slots::intersection(placed.get(node)?, ended)))
                .collect();
            let ended = slots::union_all(&by_node);
            graceful_move::merge_into(&mut progress.ran_on, graceful_move::extract_slots(&mut placed, &ended));
            *recorded = slots::union(recorded, &ended);
        }
        if placed == *before {
            return Ok(Applied::Unchanged);
        }

        // Every node receives the progress, so it remembers the nodes of the highest slots only.
        let (unlisted, _) = slots::split_highest(&slots::union_all(progress.ran_on.values()), JobProgress::LISTED);
        graceful_move::extract_slots(&mut progress.ran_on, &unlisted);
        self.intent_mut(index).jobs.insert(name.clone(), progress);
        self.update_loads(&before, &placed, self.task_reservation(name));
        self.set_placed(index, name, placed);

        self.place_all(index, [name.clone()]);
        if self.job_made_room(name, &before) {
            self.place_waiting(index);
        }
        Ok(Applied::Done)
    }

    /// Whether waiting services may fit now: since `before`, the job has left a node, or has freed reserved resources
    /// or a place under the node's task limit.
    pub(super) fn job_made_room(&self, name: &Name, before: &Placed) -> bool {
        let reserves = self.task_reservation(name) != Default::default();
        before.iter().any(|(node, old_slots)| {
            let count = self.intent.slots(name, *node).map_or(0, SlotSet::len);
            let capped = self.intent.nodes.get(node).is_some_and(|node| node.max_tasks.is_some());
            count < old_slots.len() && (count == 0 || reserves || capped)
        })
    }
}
