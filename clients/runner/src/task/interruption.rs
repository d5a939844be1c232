//! Restarts a task that is not at fault: its lease has ended, or a container whose namespace it joins was replaced.
//!
//! The restart policy neither decides on such a restart nor counts it.

use std::time::Duration;

use model::api::TaskState;

use super::{Phase, Task, TaskAction};

impl Task {
    pub(crate) fn is_interrupted(&self) -> bool {
        self.interruption.is_some()
    }

    /// Stops a running task, with `why` as its message. [`Self::resume`] follows once it has ended.
    pub(super) fn interrupt(&mut self, now: Duration, why: String, out: &mut Vec<TaskAction>) {
        let Phase::Running { pid, .. } = self.phase else {
            return;
        };

        self.stop(now, None, out);
        // There is no drain, which would need the other nodes. Reporting the task as unhealthy takes it out of
        // the load balancers that are still reachable.
        self.health = Some(false);
        self.report(TaskState::Running, &why, Some(pid), out);
        self.interruption = Some(why);
    }

    /// Starts an interrupted task again once none of its processes is left, unless its assignment has changed.
    pub(super) fn resume(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        let why = self.interruption.take().unwrap_or_default();
        self.is_attempt_open = false;
        self.health = None;
        self.report(TaskState::Shutdown, &why, None, out);
        if self.is_outdated() {
            return self.detach(out);
        }

        out.push(TaskAction::SaveRecord {
            recent: self.policy.recent_restarts(),
            done: None,
        });
        self.restart(now, out);
    }
}
