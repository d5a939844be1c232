//! Tells the planner of a deployment about the simulated tasks.

use std::{collections::BTreeMap, time::Duration};

use model::{EndpointId, Intent, Name, api::TaskState, intent::Service, spec::Mode};
use netd_deployments::{
    deploy::{Goal, Observer, Outcome, PlannedService, unmarked},
    waits::not_converged,
};

use super::World;

const TIMEOUT: Duration = Duration::from_secs(90);

/// When each wait has begun. A new leader begins them anew.
pub(super) type Waits = BTreeMap<(Name, Goal), Duration>;

pub(super) struct TaskObserver<'a> {
    pub(super) world: &'a World,
    pub(super) waits: &'a mut Waits,
}

impl Observer for TaskObserver<'_> {
    fn observe(&mut self, planned: &PlannedService, subject: &Name, goal: Goal) -> Outcome {
        let now = self.world.now;
        let began = *self.waits.entry((subject.clone(), goal)).or_insert(now);
        let failure = |why: &str| Outcome::Failed(not_converged(format!("{subject} {why}"), ""));
        match self.is_reached(planned, subject, goal) {
            Ok(true) => Outcome::Reached,
            Ok(false) if now < began + TIMEOUT => Outcome::Pending,
            Ok(false) => failure(&format!("is not {goal:?} in time")),
            Err(why) => failure(why),
        }
    }
}

impl TaskObserver<'_> {
    fn is_reached(&self, planned: &PlannedService, name: &Name, goal: Goal) -> Result<bool, &'static str> {
        let intent = self.world.intent();
        match goal {
            Goal::Pulled | Goal::Stoppable | Goal::Proxied => return Ok(true),
            Goal::Stopped | Goal::Ended => return Ok(!self.has_ending_task(&intent, name)),
            _ => {}
        }

        let service = intent.services.get(name).ok_or("is removed")?;
        if service.spec.job.is_some() {
            let ends =
                Vec::from_iter((1..=service.spec.replicas).map(|slot| cluster::job::logged_end(&intent, name, slot)));
            if ends.contains(&Some(TaskState::Failed)) {
                return Err("has failed");
            }
            return Ok(!ends.contains(&None));
        }

        let mut written = planned.admitted.iter();
        let is_undone = written.any(|written| unmarked(written).replaces(&unmarked(&service.spec)));
        match &service.rollout {
            Some(rollout) if rollout.is_moving() => Ok(false),
            Some(rollout) if rollout.is_open() => Err("has paused its update"),
            Some(rollout) if rollout.is_rollback() && is_undone => Err("was rolled back"),
            _ => Ok(self.runs_all_tasks(&intent, name, service)),
        }
    }

    /// Whether a node that answers still has a task that the service has given up.
    fn has_ending_task(&self, intent: &Intent, name: &Name) -> bool {
        let mut nodes = self.world.nodes.values().filter(|node| node.is_reachable());
        nodes.any(|node| {
            let is_placed = |slot| intent.slots(name, node.id).is_some_and(|slots| slots.contains(slot));
            let mut tasks = node.slots.keys().filter_map(EndpointId::slot);
            tasks.any(|(owner, slot)| owner == *name && !is_placed(slot))
        })
    }

    fn runs_all_tasks(&self, intent: &Intent, name: &Name, service: &Service) -> bool {
        let mut placed = 0;
        for node in self.world.nodes.values() {
            for slot in intent.slots(name, node.id).iter().flat_map(|slots| slots.iter()) {
                let process = node.processes.get(&EndpointId::task(name, slot));
                if process.is_none_or(|process| process.generation != service.generation) {
                    return false;
                }
                placed += 1;
            }
        }
        service.spec.mode == Mode::Global || placed == service.spec.replicas
    }
}
