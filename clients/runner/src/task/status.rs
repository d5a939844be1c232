//! Builds a task's reports, and drops those that repeat the last one.

use model::{
    api::{TaskState, TaskStatus},
    reasons::TaskReason,
};

use super::{CheckRules, Phase, Task, TaskAction, TaskOrder};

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

    /// A running task's check, whether it has passed, and the failures since.
    pub(crate) fn check_state(&self) -> Option<(&CheckRules, bool, u32)> {
        match &self.phase {
            Phase::Running { checks: Some(c), .. } => Some((c.rules(), self.health == Some(true), c.failures())),
            _ => None,
        }
    }

    /// The managers move an exhausted task if another node may take it. Otherwise it starts here as soon as it can.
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
        let pid = self.last.as_ref().and_then(|last| last.pid);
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
            status.message.clone_from(&trial.told);
            status.reason = trial.reason;
        }

        self.show_pause(&mut status);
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
        if self.last.as_ref() != Some(&status) {
            self.last = Some(status.clone());
            out.push(TaskAction::Report(status));
        }
    }

    /// The current generation, or the desired one if nothing runs.
    fn generation(&self) -> u64 {
        let order = self.current.as_ref().or(self.wanted.as_ref());
        order.map_or(0, |o| o.task.generation)
    }
}
