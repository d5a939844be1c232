//! The phase `AwaitingData`, in which a task waits until no rival task writes to its volumes and binds.
//!
//! The supervisor answers each `CheckData` action. The wait does not count towards the restart policy.

use std::time::Duration;

use model::{api::TaskState, data_sharing::written_mounts};

use super::{DataWait, Phase, Task, TaskAction, TaskOrder};
use crate::unnamed_volumes::with_kept_volumes;

/// Interval at which a waiting task asks again.
pub(super) const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

impl Task {
    pub(crate) fn awaits_data(&self) -> bool {
        matches!(self.phase, Phase::AwaitingData { .. })
    }

    /// Whether a start is under way, or the end of its last process has not been seen.
    pub(crate) fn may_have_processes(&self) -> bool {
        match self.phase {
            Phase::Starting
            | Phase::Running { .. }
            | Phase::Exiting { .. }
            | Phase::Ending { .. }
            | Phase::Draining
            | Phase::Stopping { .. } => true,
            Phase::Idle
            | Phase::Attaching
            | Phase::AttachPause { .. }
            | Phase::CutOff
            | Phase::AwaitingData { .. }
            | Phase::Pause { .. }
            | Phase::Detaching
            | Phase::DetachPause { .. }
            | Phase::Done => false,
        }
    }

    /// The assignment that the slot is to run, unless its task has ended for good.
    pub(crate) fn assigned(&self) -> Option<&TaskOrder> {
        if self.final_status.is_some() && !self.is_outdated() {
            return None;
        }
        self.wanted.as_ref()
    }

    pub(super) fn writes_data(&self) -> bool {
        self.current()
            .is_some_and(|order| written_mounts(&with_kept_volumes(&order.task).run).next().is_some())
    }

    pub(super) fn check_data(&mut self, out: &mut Vec<TaskAction>) {
        self.phase = Phase::AwaitingData { check_at: None };
        out.push(match self.order_with_expected_files() {
            Some(order) => TaskAction::CheckFiles(Box::new(order.clone())),
            None => TaskAction::CheckData,
        });
    }

    pub(super) fn on_data_checked(&mut self, now: Duration, result: Result<(), DataWait>, out: &mut Vec<TaskAction>) {
        match result {
            Ok(()) if self.may_start(now) => self.launch(out),
            // The lease has ended during the wait.
            Ok(()) => self.await_lease(out),
            Err(wait) => {
                self.phase = Phase::AwaitingData {
                    check_at: Some(now + RECHECK_INTERVAL),
                };
                self.open_attempt();

                let mut status = self.status(TaskState::Preparing, &wait.why, None);
                status.reason = Some(wait.reason);
                status.exhausted = wait.move_away;
                self.report_if_changed(status, out);
            }
        }
    }
}
