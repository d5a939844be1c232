//! Decides when a wait for a service ends. netctl waits in this way for one service, and the leader for a stack's.
//!
//! The caller makes a [`Wait`], and gives it an [`Observation`] again and again, until the [`Verdict`] is final or the
//! [deadline](Wait::deadline) has passed.

mod crash_loop;
#[cfg(test)]
mod fixture;
mod job;
mod readiness;
mod required;
mod rollout;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use model::{
    ApiError, Code, EndpointId, Name,
    api::{AwaitedNodes, NodeProgress, ServiceView, TaskState, TaskView},
    reasons::TaskReason,
};

use self::{
    crash_loop::{Stability, WatchedTasks},
    readiness::{has_leftovers, progress_on_living_nodes, remove_leftovers},
    rollout::{progress_of_tasks, with_reason_for_hold},
};
pub use self::{
    readiness::{ServiceProgress, service_progress},
    required::{Required, describe_awaited},
    rollout::{RolloutTarget, rollout_progress},
};

/// The longest pause between two observations that a deadline allows for.
pub const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What a wait is for. A job is awaited until it has completed, except by [`Until::RolledOut`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// The last rollout has ended well. The timeout begins anew at each progress.
    RolledOut(RolloutTarget),
    /// A task of the present specification has run, whether or not it has failed since.
    Started,
    /// All tasks take connections, and those that are no longer wanted have ended.
    Ready,
    /// The tasks are ready, and the new ones have survived the service's monitoring period.
    Steady,
}

/// A service at one moment.
pub struct Observation {
    pub service: ServiceView,
    pub tasks: Vec<TaskView>,
    /// Its replicas that wait for dead nodes. Only a service with a `problem` has any.
    pub awaited: AwaitedNodes,
    /// The nodes that still serve, although their netd applies no changes. See [`Observation::needs_stale_nodes`].
    pub stale_nodes: Vec<NodeProgress>,
}

impl Observation {
    /// Whether `stale_nodes` matters, because some tasks have yet to stop.
    pub fn needs_stale_nodes(&self) -> bool {
        // Whoever scales to 0 may go on to change the service's files, so that succeeds only once no task runs.
        self.service.wanted > 0 && has_leftovers(&self.service, &self.tasks)
    }
}

/// The result of one observation.
#[derive(Debug)]
pub enum Verdict {
    Reached(ServiceProgress),
    Pending {
        /// The line of progress.
        line: String,
        /// What to report if the wait ends now. [`Code::Degraded`] means that some tasks are ready.
        error: ApiError,
    },
    Failed(ApiError),
}

/// Something that the user should know, but that does not end a wait.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remark {
    Note(String),
    Warning(String),
}

impl Remark {
    /// Names a task that the wait gives up on, since its node cannot stop it.
    pub fn may_still_run(task: &EndpointId, hostname: &str) -> Remark {
        Remark::Note(format!(
            "{task} may still run on {hostname}, whose netd does not answer"
        ))
    }
}

/// The state of one wait.
pub struct Wait {
    until: Until,
    required: Required,
    timeout: Duration,
    deadline: Duration,
    /// What was last seen of the progress of a rollout or a job.
    last_progress: String,
    /// The stages of pulls and moves that were seen so far.
    stages: BTreeSet<String>,
    watched: WatchedTasks,
    /// The caller takes these, and skips repeats.
    pub remarks: Vec<Remark>,
}

impl Wait {
    /// Replicas that wait for a dead node and are not `required` only cause a warning.
    pub fn new(until: Until, required: Required, timeout: Duration) -> Wait {
        Wait {
            until,
            required,
            timeout,
            deadline: timeout,
            last_progress: String::new(),
            stages: BTreeSet::new(),
            watched: WatchedTasks::default(),
            remarks: Vec::new(),
        }
    }

    /// The time at which the wait fails, counted from its beginning. Progress postpones it.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Judges what was observed after `waited`.
    pub fn poll(&mut self, waited: Duration, observed: Observation) -> Verdict {
        self.note_slow_work(waited, &observed.tasks);
        let service = &observed.service;
        match self.until {
            Until::RolledOut(target) => self.poll_rollout(waited, &observed, target),
            _ if service.service.spec.job.is_some() => self.poll_job(waited, observed),
            _ => self.poll_tasks(waited, observed),
        }
    }

    fn grant(&mut self, waited: Duration, more: Duration) {
        self.deadline = self.deadline.max(waited + more);
    }

    /// Begins the timeout anew if `progress` differs from the last one.
    fn note_progress(&mut self, waited: Duration, progress: String) {
        if progress != self.last_progress {
            self.last_progress = progress;
            self.grant(waited, self.timeout);
        }
    }

    /// Begins the timeout anew while an image arrives, or tasks move in batches. A pull that repeats is no progress.
    fn note_slow_work(&mut self, waited: Duration, tasks: &[TaskView]) {
        let pulls = tasks.iter().filter(|task| task.has_reason(TaskReason::Pulling));
        let mut stages = Vec::from_iter(pulls.map(|task| format!("{}: {}", task.id, task.message)));
        let leaving = tasks
            .iter()
            .filter(|task| !task.desired && task.state == TaskState::Running)
            .count();
        stages.extend((leaving > 0).then(|| format!("{leaving} leaving")));

        let known = self.stages.len();
        self.stages.extend(stages);
        if self.stages.len() > known {
            self.grant(waited, self.timeout);
        }
    }

    fn poll_rollout(&mut self, waited: Duration, observed: &Observation, target: RolloutTarget) -> Verdict {
        let view = &observed.service;
        let status = rollout_progress(view, target);
        if status.done {
            // Report tolerated failures too.
            let update = view.service.rollout.iter().filter(|rollout| !rollout.is_rollback());
            let messages = update.map(|rollout| &rollout.message).filter(|text| !text.is_empty());
            self.remarks.extend(messages.cloned().map(Remark::Note));
            return Verdict::Reached(service_progress(view, &observed.tasks));
        }
        self.note_progress(waited, status.line);

        let hint = format!("netctl service ps {}", view.name);
        let status = progress_of_tasks(view, &observed.tasks, target);
        if let Some(why) = status.failed {
            return Verdict::Failed(not_converged(why, &hint));
        }
        // A changed reason is no progress, so it does not extend the timeout.
        let line = with_reason_for_hold(&status.line, view);
        let message = format!("accepted, but not finished after {}: {line}", format_seconds(waited));
        let error = not_converged(message, &hint);
        Verdict::Pending { line, error }
    }

    /// The timeout counts only time without progress, since a job may take any time.
    fn poll_job(&mut self, waited: Duration, observed: Observation) -> Verdict {
        let name = observed.service.name.clone();
        let mut tasks = observed.tasks.clone();
        let unreported = job::remove_unreported_ends(&observed.service, &mut tasks);
        let status = self.judge(observed);
        if status.done {
            return Verdict::Reached(status);
        }

        let mut line = format!("{} of {} tasks completed", status.ready, status.wanted);
        self.note_progress(waited, line.clone());
        if tasks.chunk_by(|a, b| a.slot == b.slot).any(job::is_on_first_attempt) {
            self.grant(waited, self.timeout);
        }
        line.extend(status.lag.iter().flat_map(|why| ["; ", why]));
        if status.hopeless {
            let message = format!("the job {name} has failed: {line}");
            return Verdict::Failed(not_converged(message, &format!("netctl service logs {name}")));
        }

        let mut hint = format!("netctl service ps {name}");
        if let Some(TaskView { id, hostname, .. }) = unreported {
            line.push_str(&format!(
                "; {id} has ended on {hostname}, whose netd is down and cannot report how"
            ));
            hint = format!("start or unlock netd on {hostname}\n{hint}");
        }
        Verdict::Pending {
            error: not_converged(format!("the job {name} is accepted, but not over: {line}"), &hint),
            line: format!("{name}: {line}"),
        }
    }

    fn poll_tasks(&mut self, waited: Duration, observed: Observation) -> Verdict {
        let name = observed.service.name.clone();
        let has_started = observed.tasks.iter().any(|task| {
            task.generation >= observed.service.service.generation
                && matches!(task.state, TaskState::Running | TaskState::Complete | TaskState::Failed)
        });
        let stability = match self.until {
            Until::Steady => self.watched.record(waited, &observed.service, &observed.tasks),
            _ => Stability::Stable,
        };

        let readiness = self.judge(observed);
        let mut line = format!("{name}: {} of {} ready", readiness.ready, readiness.wanted);
        match stability {
            Stability::Crashing {
                why,
                exited_successfully,
            } => return Verdict::Failed(crash_loop_error(&name, &why, exited_successfully)),
            Stability::Watching(left) if readiness.done => {
                line.push_str(&format!(", watched for {} s", left.as_secs_f64().ceil()));
                // The tasks were ready in time, so the timeout must not cut their monitoring period short.
                self.grant(waited, left + MAX_POLL_INTERVAL);
            }
            _ if readiness.done || (self.until == Until::Started && has_started) => return Verdict::Reached(readiness),
            _ if readiness.hopeless => return Verdict::Failed(not_ready_error(&name, waited, &readiness)),
            _ => line.extend(readiness.lag.first().map(|first| format!(" ({first})"))),
        }
        let error = not_ready_error(&name, waited, &readiness);
        Verdict::Pending { line, error }
    }

    /// Compares a service with its requested state. Names the tasks that a node without netd cannot stop, and the
    /// replicas that wait for dead nodes, instead of waiting for them.
    fn judge(&mut self, mut observed: Observation) -> ServiceProgress {
        let mut unstoppable = Vec::new();
        if observed.needs_stale_nodes() {
            for NodeProgress { id, hostname, .. } in &observed.stale_nodes {
                for task in remove_leftovers(&mut observed.service, &mut observed.tasks, *id) {
                    unstoppable.push(Remark::may_still_run(&task, hostname));
                }
            }
        }

        let Observation {
            service,
            tasks,
            awaited,
            ..
        } = observed;
        let name = service.name.clone();
        let awaits_nodes = awaited.tasks > 0 && self.required != Required::All;
        let is_excused = awaits_nodes && self.required.excuses(&service.service.spec, &awaited);
        let readiness = progress_on_living_nodes(service, &tasks, is_excused.then_some(&awaited));

        let lack = describe_awaited(&name, readiness.wanted, &awaited);
        if readiness.done {
            self.remarks.extend(unstoppable);
            self.remarks.extend(awaits_nodes.then_some(Remark::Warning(lack)));
        } else if awaits_nodes && !is_excused {
            // The wait goes on, since a script must still succeed if the node only reboots.
            self.remarks.push(Remark::Note(format!(
                "{lack}; its change is stored, and applies then even if you end this wait"
            )));
        }
        readiness
    }
}

/// Builds the error for a change that netd has accepted, but that has not taken effect.
pub fn not_converged(message: String, hint: &str) -> ApiError {
    ApiError::new(Code::NotConverged, message, hint)
}

/// Formats a duration as `60 s` or `1.5 s`, rounded down to a tenth of a second.
pub fn format_seconds(duration: Duration) -> String {
    format!("{} s", (duration.as_secs_f64() * 10.0).floor() / 10.0)
}

fn crash_loop_error(name: &Name, why: &str, exited_successfully: bool) -> ApiError {
    // A task that exits with 0 restarts too, unless its restart condition says otherwise.
    let hint = if exited_successfully {
        format!("netctl service update {name} --restart-condition on-failure")
    } else {
        format!("netctl service logs {name}")
    };
    not_converged(format!("the tasks of {name} keep exiting: {why}"), &hint)
}

fn not_ready_error(name: &Name, waited: Duration, readiness: &ServiceProgress) -> ApiError {
    let mut message = if readiness.hopeless {
        format!("{name} is accepted, but not all of its ports answer")
    } else if readiness.ready >= readiness.wanted {
        format!(
            "{name} has {} of {} tasks ready, but its change is not finished after {}",
            readiness.ready,
            readiness.wanted,
            format_seconds(waited)
        )
    } else {
        format!(
            "{name} is accepted, but {} of {} is ready after {}",
            readiness.ready,
            readiness.wanted,
            format_seconds(waited)
        )
    };

    for line in &readiness.lag {
        message.push_str("\n  ");
        message.push_str(line);
    }

    let code = if readiness.ready > 0 {
        Code::Degraded
    } else {
        Code::NotConverged
    };
    ApiError::new(code, message, format!("netctl service ps {name}"))
}
