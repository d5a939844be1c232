//! Derives the next moves of a deployment from its stored progress.
//!
//! Services move side by side, each as soon as its prerequisites allow. A failure stops the services that wait for the
//! failed one. The others go on, so that none is left stopped in the middle of its `pre_start`.

use std::collections::BTreeSet;

use model::{ApiError, Code, Intent, Name, NetworkSpec, ServiceSpec, api::PolicyModes, intent::Service};
use serde::{Deserialize, Serialize};

use super::{Change, Phase, Plan, PlannedService, Progress, Stage, is_of_stack, keep_changes_by_hand, unmarked};
use crate::{differs, has_same_files, second_stage, waits::not_converged};

/// A state of a service's tasks for which a deployment waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// Its nodes have its next image.
    Pulled,
    /// netd answers on each node that may run one of its tasks, so that they can be stopped.
    Stoppable,
    /// No task that it has given up may still run. One on a dead host counts as ended.
    Stopped,
    /// The tasks that it has given up have ended, as far as their nodes answer.
    Ended,
    /// An update has ended, and a task has run.
    Started,
    /// An update has ended, and the tasks are ready.
    Ready,
    /// Like `Ready`, and at least one task serves, even if others wait for a dead node.
    Serving,
    /// All tasks of a job have succeeded.
    Completed,
    /// Like `Serving`, and no task runs an earlier specification.
    Replaced,
    /// The HTTPS proxy has loaded its last change.
    Proxied,
    /// Like `Ready`, and the new tasks have survived the monitoring period.
    Steady,
}

/// Whether a goal is reached. A wait that has timed out has failed.
#[derive(Debug, Clone)]
pub enum Outcome {
    Reached,
    Pending,
    Failed(ApiError),
}

/// Tells the planner about the tasks.
pub trait Observer {
    /// `subject` is the service of `planned`, or the job of one of its steps.
    fn observe(&mut self, planned: &PlannedService, subject: &Name, goal: Goal) -> Outcome;
}

/// The observer of a dry run, for which every goal is reached.
pub struct NoWaits;

impl Observer for NoWaits {
    fn observe(&mut self, _: &PlannedService, _: &Name, _: Goal) -> Outcome {
        Outcome::Reached
    }
}

/// One write to the log. Repeating it changes nothing more.
#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    /// Creates the network, unless it exists.
    Network(Name, Box<NetworkSpec>),
    Modes(Name, PolicyModes),
    Store {
        name: Name,
        spec: Box<ServiceSpec>,
        takes_routes: bool,
        /// Whether the admission of the plan has had the nodes check all of it.
        is_checked: bool,
    },
    Scale {
        name: Name,
        replicas: u32,
        /// Whether a rollback undoes it.
        is_recorded: bool,
    },
    /// Removes the service, if it exists.
    Remove(Name),
    /// Creates the job of a step, unless it exists.
    StartJob(Name, Box<ServiceSpec>),
    /// Removes the job of a step, if it exists.
    RemoveJob(Name),
}

impl Write {
    /// The kind and the name of its object.
    pub fn object(&self) -> (&'static str, &Name) {
        match self {
            Write::Network(name, _) | Write::Modes(name, _) => ("network", name),
            Write::Store { name, .. } | Write::Scale { name, .. } | Write::Remove(name) => ("service", name),
            Write::StartJob(name, _) | Write::RemoveJob(name) => ("job", name),
        }
    }
}

/// A change of a deployment's progress.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    Phase(Phase),
    Stage(Name, Stage),
    /// Without a service, the whole deployment stops.
    Failure(Option<Name>, ApiError),
}

/// Some writes, and the event that follows once all are made.
#[derive(Debug, Clone, PartialEq)]
pub struct Move {
    pub writes: Vec<Write>,
    pub event: Event,
}

impl Move {
    /// Returns the event that follows if one of the writes is refused. The moves after it must then be planned anew.
    pub fn refused(&self, error: ApiError) -> Event {
        match &self.event {
            Event::Stage(service, _) => Event::Failure(Some(service.clone()), error),
            Event::Phase(_) | Event::Failure(..) => Event::Failure(None, error),
        }
    }
}

impl From<Event> for Move {
    fn from(event: Event) -> Move {
        let writes = Vec::new();
        Move { writes, event }
    }
}

/// Returns the moves that can be made now, in their order. None means that the deployment waits, or has ended.
pub fn next_moves(plan: &Plan, progress: &Progress, intent: &Intent, observer: &mut dyn Observer) -> Vec<Move> {
    let mut planner = Planner {
        plan,
        progress,
        intent,
        observer,
        blocked: BTreeSet::new(),
    };
    match progress.phase {
        Phase::Preparing => Vec::from_iter(planner.prepare()),
        Phase::Changing => planner.change(),
        Phase::Settling => planner.settle(),
        Phase::Ended => Vec::new(),
    }
}

struct Planner<'a> {
    plan: &'a Plan,
    progress: &'a Progress,
    intent: &'a Intent,
    observer: &'a mut dyn Observer,
    /// The services so far that cannot go on, because a prerequisite has failed.
    blocked: BTreeSet<&'a Name>,
}

/// Why a service makes no write now.
enum Halt {
    Waiting,
    Blocked,
    /// This service, or one that it waits for, has failed.
    Failed(Name, Box<ApiError>),
}

impl<'a> Planner<'a> {
    /// Waits for the images that must not be missing once tasks have stopped, and then creates the networks.
    fn prepare(&mut self) -> Option<Move> {
        let mut is_waiting = false;
        for service in self.plan.services.iter().filter(|service| !service.pull_on.is_empty()) {
            match self.observer.observe(service, &service.name, Goal::Pulled) {
                // Another image only comes sooner by this pull. Its task reports a failure.
                _ if !service.follows_stop => {}
                Outcome::Reached => {}
                Outcome::Pending => is_waiting = true,
                Outcome::Failed(error) => return Some(Event::Failure(None, error).into()),
            }
        }
        if is_waiting {
            return None;
        }

        let mut writes = Vec::from_iter(self.plan.earlier_jobs.iter().cloned().map(Write::RemoveJob));
        for (name, spec) in &self.plan.networks {
            writes.push(Write::Network(name.clone(), Box::new(spec.clone())));
        }
        let event = Event::Phase(Phase::Changing);
        Some(Move { writes, event })
    }

    fn change(&mut self) -> Vec<Move> {
        let mut moves = Vec::new();
        let mut is_waiting = false;
        for service in &self.plan.services {
            let name = &service.name;
            if self.progress.stage(name) >= Stage::Written || self.progress.failures.contains_key(name) {
                continue;
            }
            match self.advance(service) {
                Ok((writes, stage)) => moves.push(Move {
                    writes,
                    event: Event::Stage(name.clone(), stage),
                }),
                Err(Halt::Waiting) => is_waiting = true,
                Err(Halt::Blocked) => drop(self.blocked.insert(name)),
                Err(Halt::Failed(failed, error)) => moves.push(Event::Failure(Some(failed), *error).into()),
            }
        }
        if is_waiting || !moves.is_empty() {
            return moves;
        }

        if let Some(name) = self.blocked.first().filter(|_| !self.plan.has_failed(self.progress)) {
            let message = format!("{name} needs the port, route or data of a service that has failed");
            return vec![Event::Failure(None, not_converged(message, "")).into()];
        }
        if self.plan.has_failed(self.progress) {
            return vec![Event::Phase(Phase::Ended).into()];
        }
        let modes = self.plan.modes.iter();
        vec![Move {
            writes: Vec::from_iter(modes.map(|(name, modes)| Write::Modes(name.clone(), modes.clone()))),
            event: Event::Phase(if self.plan.detach {
                Phase::Ended
            } else {
                Phase::Settling
            }),
        }]
    }

    /// Waits for the tasks. That begins only now, since a service may become healthy only through another.
    fn settle(&mut self) -> Vec<Move> {
        // A rollback is the last resort, so it shows what becomes of each service.
        if self.plan.has_failed(self.progress) && !self.plan.is_rollback() {
            return vec![Event::Phase(Phase::Ended).into()];
        }

        let mut moves = Vec::new();
        let mut is_waiting = false;
        for service in &self.plan.services {
            let name = &service.name;
            let goal = match service.change {
                _ if self.progress.stage(name) == Stage::Settled || self.progress.failures.contains_key(name) => {
                    continue;
                }
                Change::Remove => Goal::Ended,
                _ if service.required.is_some() => Goal::Steady,
                _ => continue,
            };
            match self.observer.observe(service, name, goal) {
                Outcome::Reached => moves.push(Event::Stage(name.clone(), Stage::Settled).into()),
                Outcome::Pending => is_waiting = true,
                Outcome::Failed(error) => moves.push(Event::Failure(Some(name.clone()), error).into()),
            }
        }
        if !is_waiting && moves.is_empty() {
            moves.push(Event::Phase(Phase::Ended).into());
        }
        moves
    }

    /// Returns the next writes of a service, and the stage that it has afterwards.
    fn advance(&mut self, service: &'a PlannedService) -> Result<(Vec<Write>, Stage), Halt> {
        let name = &service.name;
        let scale = |replicas| Write::Scale {
            name: name.clone(),
            replicas,
            is_recorded: service.living.is_none(),
        };

        match self.progress.stage(name) {
            Stage::Pending => {
                self.wait_for_prerequisites(service)?;
                let current = self.read_current(service)?;
                if let Some(spec) = service.first_stage.as_ref().filter(|_| current.is_some()) {
                    return Ok((vec![self.store(service, spec, current)], Stage::FirstStage));
                }
                if let Some(living) = service.living {
                    return Ok((vec![scale(living)], Stage::Stopping));
                }
                if service.steps.is_empty() {
                    return self.finish(service, Vec::new());
                }

                self.wait(service, name, Goal::Stoppable)?;
                let replicas = current.filter(|current| current.spec.job.is_none() && current.spec.replicas > 0);
                Ok((Vec::from_iter(replicas.map(|_| scale(0))), Stage::Stopping))
            }
            Stage::Stopping => match (service.living, &service.before) {
                // Scaling down has removed the ended replicas first. Scaling up is not left to the following update, whose
                // rollback would then lose replicas.
                (Some(_), Some(before)) => {
                    self.wait(service, name, Goal::Ended)?;
                    self.finish(service, vec![scale(before.replicas)])
                }
                _ => {
                    self.wait(service, name, Goal::Stopped)?;
                    self.run_steps(service, 0, false)
                }
            },
            Stage::PreStart { completed, is_running } => self.run_steps(service, completed, is_running),
            Stage::FirstStage if service.change == Change::Remove => {
                self.wait(service, name, Goal::Proxied)?;
                self.finish(service, Vec::new())
            }
            Stage::FirstStage => self.store_second_stage(service),
            Stage::Written | Stage::Settled => Err(Halt::Waiting),
        }
    }

    fn wait(&mut self, service: &PlannedService, subject: &Name, goal: Goal) -> Result<(), Halt> {
        match self.observer.observe(service, subject, goal) {
            Outcome::Reached => Ok(()),
            Outcome::Pending => Err(Halt::Waiting),
            Outcome::Failed(error) => Err(Halt::Failed(service.name.clone(), Box::new(error))),
        }
    }

    fn wait_for_prerequisites(&mut self, service: &PlannedService) -> Result<(), Halt> {
        let mut result = Ok(());
        for prerequisite in &service.prerequisites {
            let name = &prerequisite.service;
            let needed = match prerequisite.goal {
                None => Stage::FirstStage,
                Some(_) => Stage::Written,
            };
            let other = self.plan.services.iter().find(|other| other.name == *name);
            // A service that is removed keeps what others need until its last write.
            let is_removed = other.is_some_and(|other| other.change == Change::Remove);
            let is_written = self.progress.stage(name) >= if is_removed { Stage::Written } else { needed };
            let has_failed = self.progress.failures.contains_key(name) || self.blocked.contains(name);

            // All waits run at once, so that their timeouts do too.
            match (other, prerequisite.goal) {
                (_, None) if is_written => {}
                _ if has_failed && prerequisite.is_optional => {}
                _ if has_failed => return Err(Halt::Blocked),
                (Some(other), Some(goal)) if is_written => match self.wait(other, name, goal) {
                    Err(Halt::Waiting) => result = Err(Halt::Waiting),
                    other => other?,
                },
                _ => result = Err(Halt::Waiting),
            }
        }
        result
    }

    /// Returns the service as it is now. Fails if somebody has removed it, or has taken its name.
    fn read_current(&self, service: &PlannedService) -> Result<Option<&'a Service>, Halt> {
        let name = &service.name;
        let current = self.intent.services.get(name);
        let what = match current {
            _ if service.summary.is_none() => return Ok(current),
            None if service.before.is_some() && service.change != Change::Remove => "removed",
            Some(current) if !is_of_stack(&current.spec.labels, &self.plan.stack) => "replaced",
            _ => return Ok(current),
        };
        let message = format!("somebody has {what} the service {name} during the deployment");
        let error = ApiError::new(Code::Conflict, message, "deploy again");
        Err(Halt::Failed(name.clone(), Box::new(error)))
    }

    /// A job is removed only after its success is stored, so no step runs twice.
    fn run_steps(
        &mut self,
        service: &PlannedService,
        completed: usize,
        is_running: bool,
    ) -> Result<(Vec<Write>, Stage), Halt> {
        let finished = service.steps[..completed].last();
        let mut writes = Vec::from_iter(finished.map(|step| Write::RemoveJob(step.name.clone())));
        let Some(step) = service.steps.get(completed) else {
            return self.finish(service, writes);
        };

        if !is_running {
            writes.push(Write::StartJob(step.name.clone(), Box::new(step.spec.clone())));
            let is_running = true;
            return Ok((writes, Stage::PreStart { completed, is_running }));
        }

        let prefix = format!(
            "service {} does not run, since its pre_start has not succeeded",
            service.name
        );
        self.wait(service, &step.name, Goal::Completed)
            .map_err(|halt| halt.explained(&prefix))?;
        let stage = Stage::PreStart {
            completed: completed + 1,
            is_running: false,
        };
        Ok((Vec::new(), stage))
    }

    fn store_second_stage(&mut self, service: &PlannedService) -> Result<(Vec<Write>, Stage), Halt> {
        let name = &service.name;
        let prefix = format!("the former ports, routes and aliases of {name} stay closed");
        self.wait(service, name, Goal::Replaced)
            .map_err(|halt| halt.explained(&prefix))?;

        let current = self.read_current(service)?.map(|current| unmarked(&current.spec));
        let stages = current.zip(service.first_stage.as_ref());
        let Some((current, _)) = stages.filter(|(current, first)| has_same_files(current, first)) else {
            let message = format!("{prefix}: somebody has changed the service during its rollback");
            let error = not_converged(message, &format!("netctl service inspect {name}"));
            return Err(Halt::Failed(name.clone(), Box::new(error)));
        };
        // A former leader may have stored the second stage already.
        let write = second_stage(&current).map(|spec| self.store(service, &spec, None));
        Ok((Vec::from_iter(write), Stage::Written))
    }

    /// Adds the service's last write to `writes`.
    fn finish(&self, service: &PlannedService, mut writes: Vec<Write>) -> Result<(Vec<Write>, Stage), Halt> {
        let current = self.read_current(service)?;
        let admitted = service.admitted.as_ref();
        let is_stored = |admitted| current.is_some_and(|current| !differs(admitted, &current.spec));
        match &service.change {
            Change::None => {}
            // A former leader has created it. An update would drop the guards that it has inherited.
            Change::Store(_) if service.before.is_none() && admitted.is_some_and(is_stored) => {}
            Change::Store(spec) => writes.push(self.store(service, spec, current)),
            Change::Remove => writes.push(Write::Remove(service.name.clone())),
        }
        Ok((writes, Stage::Written))
    }

    fn store(&self, service: &PlannedService, spec: &ServiceSpec, current: Option<&Service>) -> Write {
        let mut spec = Box::new(spec.clone());
        if let Some((before, current)) = service.before.as_ref().zip(current) {
            keep_changes_by_hand(&mut spec, before, current);
        }
        Write::Store {
            name: service.name.clone(),
            spec,
            takes_routes: service.takes_routes,
            // An earlier job may have written a file that it mounts.
            is_checked: service.prerequisites.is_empty(),
        }
    }
}

impl Halt {
    /// Puts `prefix` in front of the message of a failure.
    fn explained(mut self, prefix: &str) -> Halt {
        if let Halt::Failed(_, error) = &mut self {
            error.message = format!("{prefix}: {}", error.message);
        }
        self
    }
}
