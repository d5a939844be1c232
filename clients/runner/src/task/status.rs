//! Describes a task's state: to the supervisor through accessors, and to netd through `Report` actions.
//!
//! A report that equals the last one is dropped, so callers need not check for a change.

use model::{
    api::{TaskState, TaskStatus},
    reasons::TaskReason,
};

use super::{CheckRules, Phase, Task, TaskAction, TaskOrder};

/// The progress of a running task's health check.
pub(crate) struct CheckState<'a> {
    pub(crate) rules: &'a CheckRules,
    pub(crate) has_passed: bool,
    /// The counted failures since the last success.
    pub(crate) failures: u32,
}

impl Task {
    /// The assignment that the endpoint and process are made for.
    pub(crate) fn current(&self) -> Option<&TaskOrder> {
        self.current.as_ref()
    }

    pub(crate) fn is_stopping(&self) -> bool {
        matches!(
            self.phase,
            Phase::Draining | Phase::Stopping { .. } | Phase::Exiting { .. }
        )
    }

    /// Whether it runs, and has passed its check if it has one.
    pub(crate) fn is_up(&self) -> bool {
        matches!(&self.phase, Phase::Running { checks, .. } if checks.is_none() || self.health == Some(true))
    }

    /// Whether it is being stopped for failing its check.
    pub(crate) fn is_unhealthy(&self) -> bool {
        matches!(self.phase, Phase::Stopping { unhealthy: Some(_), .. })
    }

    /// Returns `None` unless the task runs and has a health check.
    pub(crate) fn check_state(&self) -> Option<CheckState<'_>> {
        match &self.phase {
            Phase::Running {
                checks: Some(checks), ..
            } => Some(CheckState {
                rules: checks.rules(),
                has_passed: self.health == Some(true),
                failures: checks.failures(),
            }),
            _ => None,
        }
    }

    /// Reports why a start takes long. `move_away` marks the task as exhausted, so that the managers move it if
    /// another node may take it. Otherwise it starts here as soon as it can.
    pub(super) fn report_delay(
        &mut self,
        why: &str,
        reason: Option<TaskReason>,
        move_away: bool,
        out: &mut Vec<TaskAction>,
    ) {
        let mut status = self.status(TaskState::Starting, why, None);
        status.reason = reason;
        status.exhausted = move_away;
        self.report_if_changed(status, out);
    }

    /// Takes the task out of the balancer before it is known whether it failed.
    pub(super) fn report_exiting(&mut self, out: &mut Vec<TaskAction>) {
        self.health = Some(false);
        let pid = self.last_report.as_ref().and_then(|last| last.pid);
        self.report(
            TaskState::Running,
            "exited, waiting for Docker to give the status",
            pid,
            out,
        );
    }

    pub(super) fn report(&mut self, state: TaskState, message: &str, pid: Option<u32>, out: &mut Vec<TaskAction>) {
        self.report_with_reason(state, message, None, pid, out);
    }

    /// Reports a state with a message that netd acts on. The result of a new check's trial replaces an empty message.
    pub(super) fn report_with_reason(
        &mut self,
        state: TaskState,
        message: &str,
        reason: Option<TaskReason>,
        pid: Option<u32>,
        out: &mut Vec<TaskAction>,
    ) {
        let mut status = self.status(state, message, pid);
        status.reason = reason;
        if let Phase::Running { trial: Some(trial), .. } = &self.phase
            && message.is_empty()
        {
            status.message.clone_from(&trial.message);
            status.reason = trial.reason;
        }

        self.mark_if_held(&mut status);
        self.mark_if_paused(&mut status);
        self.report_if_changed(status, out);
    }

    pub(super) fn status(&self, state: TaskState, message: &str, pid: Option<u32>) -> TaskStatus {
        TaskStatus {
            message: message.to_owned(),
            pid: pid.filter(|pid| *pid != 0),
            restarts: self.restarts,
            generation: self.generation(),
            health: self.health,
            ..TaskStatus::of(state)
        }
    }

    pub(super) fn report_if_changed(&mut self, status: TaskStatus, out: &mut Vec<TaskAction>) {
        if self.last_report.as_ref() != Some(&status) {
            self.last_report = Some(status.clone());
            out.push(TaskAction::Report(status));
        }
    }

    /// The current generation, or the desired one if nothing runs.
    fn generation(&self) -> u64 {
        let order = self.current.as_ref().or(self.wanted.as_ref());
        order.map_or(0, |order| order.task.generation)
    }
}
