//! Stops a task for a reason outside of it, and starts it again. The restart policy has no say, and counts nothing.

use std::time::Duration;

use model::api::TaskState;

use super::{Phase, Task, TaskAction};

impl Task {
    pub(crate) fn is_interrupted(&self) -> bool {
        self.interruption.is_some()
    }

    pub(super) fn interrupt(&mut self, now: Duration, why: String, out: &mut Vec<TaskAction>) {
        let Phase::Running { pid, .. } = self.phase else {
            return;
        };
        self.stop(now, None, out);
        // A drain would need the other nodes. This takes the task out of the balancers that can hear of it.
        self.health = Some(false);
        self.report(TaskState::Running, &why, Some(pid), out);
        self.interruption = Some(why);
    }

    /// No process of the interrupted task is left.
    pub(super) fn resume(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        let why = self.interruption.take().unwrap_or_default();
        (self.open, self.health) = (false, None);
        self.report(TaskState::Shutdown, &why, None, out);
        if self.stale() {
            return self.detach(out);
        }
        out.push(TaskAction::Remember {
            recent: self.policy.recent(),
            done: None,
        });
        self.start(now, out);
    }
}
