//! Handles `docker pause` of a task's container.
//!
//! A paused task is reported as unhealthy, so it gets no connections, and its probes are ignored. As in Swarm it is
//! not restarted, but stays until an update replaces it.

use model::api::{TaskState, TaskStatus};

use super::{Phase, Task, TaskAction};

impl Task {
    pub(crate) fn is_paused(&self) -> bool {
        self.paused && matches!(self.phase, Phase::Running { .. })
    }

    /// Records a pause or its end, and reports the change if the task is running.
    pub(super) fn set_paused(&mut self, paused: bool, out: &mut Vec<TaskAction>) {
        if std::mem::replace(&mut self.paused, paused) != paused
            && let Phase::Running { pid, .. } = self.phase
        {
            self.report(TaskState::Running, "", Some(pid), out);
        }
    }

    /// Overrides the health and the message of a report while the task is paused.
    pub(super) fn mark_if_paused(&self, status: &mut TaskStatus) {
        if self.is_paused() {
            status.health = Some(false);
            status.replace_message("its container is paused; hint: run docker unpause on its node");
        }
    }
}
