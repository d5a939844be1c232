//! Applies service changes to a running task without restarting it.
//!
//! A new health check runs as a trial, and the task reports its old generation until it passes. A task that fails the
//! trial keeps running and reports that. The managers then follow the service's update policy.

use std::time::Duration;

use model::{
    api::{Assignment, TaskDetails, TaskState},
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
    pub(super) message: String,
    /// What that message means.
    pub(super) reason: Option<TaskReason>,
}

impl TaskOrder {
    /// Whether a task that runs `self` can adopt the generation `new` without a restart.
    pub(super) fn can_update_to(&self, new: &TaskOrder) -> bool {
        let (Some(old_ports), Some(new_ports)) = (&self.task.published, &new.task.published) else {
            return false;
        };
        self.node == new.node
            && has_same_program(&self.task, &new.task)
            && has_same_identity(&self.task, &new.task)
            && has_same_networks(&self.task, &new.task)
            && lasting_details(self) == lasting_details(new)
            && !lead_elsewhere(old_ports, new_ports)
    }
}

fn has_same_program(old: &Assignment, new: &Assignment) -> bool {
    old.command == new.command && old.env == new.env && old.limits == new.limits && old.run.runs_like(&new.run)
}

fn has_same_identity(old: &Assignment, new: &Assignment) -> bool {
    old.hostname == new.hostname && old.ids == new.ids && old.swarm_containers == new.swarm_containers
}

fn has_same_networks(old: &Assignment, new: &Assignment) -> bool {
    old.networks == new.networks && old.docker_networks == new.docker_networks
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
    pub(super) fn update_in_place(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        let (Some(current), Some(wanted)) = (&self.current, &self.wanted) else {
            return;
        };
        let Phase::Running { pid, checks, trial, .. } = &mut self.phase else {
            return;
        };
        let pid = *pid;

        let wanted_rules = CheckRules::of_task(&wanted.task, self.image_check.as_ref());
        let same_check = checks.as_ref().map(Checks::rules) == wanted_rules.as_ref();
        let same_generation = current.is_same_task(wanted);
        if same_generation && same_check && trial.is_none() {
            return;
        }
        if !same_generation && !current.can_update_to(wanted) {
            return;
        }

        // A new generation with a new check is adopted only once it has passed its trial.
        if !same_generation
            && !same_check
            && let Some(rules) = &wanted_rules
        {
            if trial.as_ref().is_none_or(|trial| trial.checks.rules() != rules) {
                *trial = Some(Box::new(Trial {
                    checks: Checks::alongside(checks.as_ref(), rules.clone(), now),
                    message: String::new(),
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

        // Any other change applies at once.
        *trial = None;
        if !same_check {
            let is_ready = checks.is_none() || self.health == Some(true);
            self.health = match wanted_rules {
                None => None,
                Some(_) if is_ready => Some(true),
                // netd knows nothing of an image's check, so it would take a missing result for a good one.
                Some(_) if wanted.task.health.is_none() => Some(false),
                Some(_) => None,
            };
            *checks = wanted_rules.map(|rules| Checks::new(rules, now, is_ready));
        } else if wanted_rules.is_none() {
            self.health = None;
        }
        if !same_generation {
            self.current.clone_from(&self.wanted);
        }
        self.report(TaskState::Running, "", Some(pid), out);
    }

    /// Handles the result of a trial probe. Returns `false` if the probe was not the trial's.
    pub(super) fn on_trial_probe(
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
            .and_then(|trial| trial.checks.record_result(now, number, answer.clone()));
        match (verdict, trial.as_mut()) {
            (None, _) | (_, None) => return false,
            (Some(CheckResult::Healthy(_)), Some(_)) => {
                *checks = trial.take().map(|trial| trial.checks);
                self.health = Some(true);
                self.current.clone_from(&self.wanted);
            }
            (Some(CheckResult::NotYet(why)), Some(trial)) => {
                trial.message = format!("new health check: {why}");
                trial.reason = None;
            }
            (Some(CheckResult::Unhealthy(why)), Some(trial)) => {
                trial.message = v0_4::describe_failed_new_check(&why);
                trial.reason = Some(TaskReason::NewCheckFails);
            }
        }

        self.report(TaskState::Running, "", Some(pid), out);
        true
    }
}
