//! Stops a task because its host shuts down. The slot stays assigned here, and starts again after the boot.

use std::time::Duration;

use model::api::TaskState;

use super::{Phase, Task, TaskAction, TaskEvent, policy::AfterEnd};

impl Task {
    pub(super) fn stop_with_host(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        self.host_stops = true;
        // One that has ended for good keeps its record.
        if self.finished.is_none() {
            self.wanted = None;
            self.wish_changed(now, out);
        }
    }

    /// Whether the host need not wait for it any longer.
    pub(crate) fn lets_host_stop(&self) -> bool {
        self.is_stopped() || matches!(self.phase, Phase::Done | Phase::DetachPause { .. })
    }

    /// Reports a final end that came before the stop signal. Otherwise the task would run again after the boot.
    pub(super) fn report_own_end(&mut self, now: Duration, event: &TaskEvent, out: &mut Vec<TaskAction>) {
        let end = match (&self.phase, event) {
            (Phase::Draining, TaskEvent::Exited(end)) | (Phase::Ending { end, .. }, TaskEvent::Empty) => end.clone(),
            _ => return,
        };
        let Some(order) = self
            .current
            .as_ref()
            .filter(|_| self.host_stops && self.wanted.is_none())
        else {
            return;
        };
        if self
            .policy
            .ended(&order.task.restart, now, Duration::ZERO, end.succeeded())
            != AfterEnd::Enough
        {
            return;
        }
        (self.open, self.health) = (false, None);
        if end.succeeded() {
            self.report(TaskState::Complete, "", None, out);
        } else {
            let message = format!("{}, not restarted", end.how);
            self.report_with_reason(TaskState::Failed, &message, end.reason, None, out);
        }
    }
}
