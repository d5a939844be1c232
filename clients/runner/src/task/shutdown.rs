//! Stops a task because its host shuts down. The task stays assigned to this node, and starts again after the boot.

use std::time::Duration;

use model::api::TaskState;

use super::{Phase, Task, TaskAction, TaskEvent, policy::RestartDecision};

impl Task {
    /// Drains and stops the task, as if it were no longer assigned.
    pub(super) fn stop_with_host(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        self.host_stops = true;
        self.held_update = None;
        // A task that has ended for good is left alone, so that it keeps its record.
        if self.final_status.is_none() {
            self.wanted = None;
            self.reconcile(now, out);
        }
    }

    /// Whether the task has stopped far enough for the shutdown to go on.
    pub(crate) fn is_ready_for_shutdown(&self) -> bool {
        self.is_stopped() || matches!(self.phase, Phase::Done | Phase::DetachPause { .. })
    }

    /// Reports the final status of a task that exits by itself during the shutdown, before its stop signal, and that
    /// its policy would not restart. Without this report it would run again after the boot.
    pub(super) fn report_exit_during_shutdown(&mut self, now: Duration, event: &TaskEvent, out: &mut Vec<TaskAction>) {
        let end = match (&self.phase, event) {
            (Phase::Draining, TaskEvent::Exited(end)) | (Phase::Ending { end, .. }, TaskEvent::NoProcessLeft) => {
                end.clone()
            }
            _ => return,
        };
        if !self.host_stops || self.wanted.is_some() {
            return;
        }
        let Some(order) = &self.current else {
            return;
        };

        let decision = self
            .policy
            .decide_restart(&order.task.restart, now, Duration::ZERO, end.succeeded());
        if decision != RestartDecision::NoRestart {
            return;
        }

        self.is_attempt_open = false;
        self.health = None;
        if end.succeeded() {
            self.report(TaskState::Complete, "", None, out);
        } else {
            let message = format!("{}, not restarted", end.description);
            self.report_with_reason(TaskState::Failed, &message, end.reason, None, out);
        }
    }
}
