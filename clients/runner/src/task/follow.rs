//! Applies service changes to a running task without restarting it.
//!
//! A new health check runs as a trial, and the task reports its old generation until it passes. A task that fails the
//! trial keeps running and reports that. The managers then follow the service's update policy.

use std::time::Duration;

use model::{
    api::{TaskDetails, TaskState},
    reasons::{TaskReason, v0_4},
    spec::lead_elsewhere,
};

use super::{
    CheckRules, Phase, Task, TaskAction, TaskOrder,
    checks::{CheckResult, Checks},
};

/// A new health check that does not affect the task yet.
#[derive(Debug, Clone)]
pub(super) struct Trial {
    pub(super) checks: Checks,
    /// The trial's status message; empty before the first result.
    pub(super) told: String,
    /// What that message means.
    pub(super) reason: Option<TaskReason>,
}

impl TaskOrder {
    /// Whether a task that runs `self` can adopt the generation `new` without a restart.
    pub(super) fn can_become(&self, new: &TaskOrder) -> bool {
        let made_from = |o: &TaskOrder| (o.node, o.task.hostname.clone(), o.task.networks.clone(), o.task.limits);
        let (Some(had), Some(has)) = (&self.task.published, &new.task.published) else {
            return false;
        };
        (&self.task.command, &self.task.env) == (&new.task.command, &new.task.env)
            && self.task.run.runs_like(&new.task.run)
            && self.task.docker_networks == new.task.docker_networks
            && self.task.swarm_containers == new.task.swarm_containers
            && self.task.ids == new.task.ids
            && lasting_details(self) == lasting_details(new)
            && made_from(self) == made_from(new)
            && !lead_elsewhere(had, has)
    }
}

/// The details that only a restart can change. A running task has its unnamed volumes, whether netd keeps them or not.
fn lasting_details(order: &TaskOrder) -> TaskDetails {
    let mut details = (*order.task.details).clone();
    details.keeps_unnamed_volumes = false;
    details.unnamed_volumes.clear();
    // It only decides when a task may start.
    details.data_writer = None;
    details
}

impl Task {
    /// Applies the desired changes that need no restart.
    pub(super) fn follow(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        let (Some(current), Some(wanted)) = (&self.current, &self.wanted) else {
            return;
        };
        let Phase::Running { pid, checks, trial, .. } = &mut self.phase else {
            return;
        };
        let (pid, has) = (*pid, &CheckRules::of_task(&wanted.task, self.image_check.as_ref()));
        let bound = checks.as_ref().map(Checks::rules) == has.as_ref();
        let same = current.serves(wanted);
        if same && bound && trial.is_none() {
            return;
        }
        if !same && !current.can_become(wanted) {
            return;
        }
        if let Some(rules) = has.as_ref().filter(|_| !same && !bound) {
            if trial.as_ref().is_none_or(|t| t.checks.rules() != rules) {
                *trial = Some(Box::new(Trial {
                    checks: Checks::beside(checks.as_ref(), rules.clone(), now),
                    told: String::new(),
                    reason: None,
                }));
                if checks.is_none() {
                    // It was ready without a check, and must stay ready even if netd restarts.
                    self.health = Some(true);
                }
                self.report(TaskState::Running, "", Some(pid), out);
            }
            return;
        }
        *trial = None;
        if !bound {
            let fit = checks.is_none() || self.health == Some(true);
            // netd knows nothing of an image's check, so it would take a missing result for a good one.
            self.health = has.as_ref().and((fit || wanted.task.health.is_none()).then_some(fit));
            *checks = has.clone().map(|r| Checks::new(r, now, fit));
        } else if has.is_none() {
            self.health = None;
        }
        if !same {
            self.current.clone_from(&self.wanted);
        }
        self.report(TaskState::Running, "", Some(pid), out);
    }

    /// Handles the result of a trial probe. Returns `false` if the probe was not the trial's.
    pub(super) fn tried(
        &mut self,
        now: Duration,
        number: u32,
        answer: &Result<(), String>,
        out: &mut Vec<TaskAction>,
    ) -> bool {
        let Phase::Running { pid, checks, trial, .. } = &mut self.phase else {
            return false;
        };
        let pid = *pid;
        let verdict = trial
            .as_mut()
            .and_then(|t| t.checks.answer(now, number, answer.clone()));
        match (verdict, trial.as_mut()) {
            (None, _) | (_, None) => return false,
            (Some(CheckResult::Healthy(_)), Some(_)) => {
                *checks = trial.take().map(|t| t.checks);
                self.health = Some(true);
                self.current.clone_from(&self.wanted);
            }
            (Some(CheckResult::NotYet(why)), Some(trial)) => {
                trial.told = format!("new health check: {why}");
                trial.reason = None;
            }
            (Some(CheckResult::Unhealthy(why)), Some(trial)) => {
                trial.told = v0_4::describe_failed_new_check(&why);
                trial.reason = Some(TaskReason::NewCheckFails);
            }
        }
        self.report(TaskState::Running, "", Some(pid), out);
        true
    }
}
