//! Applies service changes to a running task without restarting it.
//!
//! A *generation* numbers a version of the service's specification. A new health check first runs as a *trial* beside
//! the old one, and the task reports its old generation until it passes. A task that fails the trial keeps running and
//! reports that. The managers then follow the service's update policy.

use std::time::Duration;

use model::{
    api::{Assignment, TaskDetails, TaskState},
    reasons::{TaskReason, task_messages},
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

impl Trial {
    /// Starts a trial of `rules` beside the task's `active` checks.
    fn new(active: Option<&Checks>, rules: CheckRules, now: Duration) -> Trial {
        Trial {
            checks: Checks::alongside(active, rules, now),
            message: String::new(),
            reason: None,
        }
    }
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
    // These only decide when a task may start.
    details.data_writer = None;
    details.expected_files.clear();
    details.former_task = None;
    details.records_origins = false;
    details.earlier_attempts = 0;
    details
}

/// Returns the health to report between a change of the task's check to `rules` and the first result.
fn health_after_check_change(task: &Assignment, rules: Option<&CheckRules>, was_ready: bool) -> Option<bool> {
    match rules {
        None => None,
        Some(_) if was_ready => Some(true),
        // The check is the image's. netd knows nothing of it, so it would take a missing result for a good one.
        Some(_) if task.health.is_none() => Some(false),
        Some(_) => None,
    }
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
        let is_up_to_date = same_generation && same_check && trial.is_none();
        let needs_restart = !same_generation && !current.can_update_to(wanted);
        if is_up_to_date || needs_restart {
            return;
        }

        // A new generation with a new check is adopted only once it has passed its trial.
        if !same_generation
            && !same_check
            && let Some(rules) = &wanted_rules
        {
            let is_on_trial = trial.as_ref().is_some_and(|trial| trial.checks.rules() == rules);
            if is_on_trial {
                return;
            }

            *trial = Some(Box::new(Trial::new(checks.as_ref(), rules.clone(), now)));
            if checks.is_none() {
                // It was ready without a check, and must stay ready even if netd restarts.
                self.health = Some(true);
            }
            self.report(TaskState::Running, "", Some(pid), out);
            return;
        }

        // Any other change applies at once.
        *trial = None;
        if !same_check {
            let is_ready = checks.is_none() || self.health == Some(true);
            self.health = health_after_check_change(&wanted.task, wanted_rules.as_ref(), is_ready);
            *checks = wanted_rules.map(|rules| Checks::new(rules, now, is_ready));
        } else if wanted_rules.is_none() {
            // An abandoned trial may have marked this task as healthy, although it has no check.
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

        let Some(ongoing) = trial else {
            return false;
        };
        let Some(result) = ongoing.checks.record_result(now, number, answer.clone()) else {
            return false;
        };

        match result {
            CheckResult::Healthy(_) => {
                *checks = trial.take().map(|trial| trial.checks);
                self.health = Some(true);
                self.current.clone_from(&self.wanted);
            }
            CheckResult::NotYet(why) => {
                ongoing.message = format!("new health check: {why}");
                ongoing.reason = None;
            }
            CheckResult::Unhealthy(why) => {
                ongoing.message = task_messages::describe_failed_new_check(&why);
                ongoing.reason = Some(TaskReason::NewCheckFails);
            }
        }

        self.report(TaskState::Running, "", Some(pid), out);
        true
    }
}
