//! A paused container takes no connections and is not probed. It stays, as in Swarm, until an update replaces it.

use model::api::{TaskState, TaskStatus};

use super::{Phase, Task, TaskAction};

impl Task {
    pub(crate) fn is_paused(&self) -> bool {
        self.paused && matches!(self.phase, Phase::Running { .. })
    }

    pub(super) fn set_paused(&mut self, paused: bool, out: &mut Vec<TaskAction>) {
        if std::mem::replace(&mut self.paused, paused) != paused
            && let Phase::Running { pid, .. } = self.phase
        {
            self.report(TaskState::Running, "", Some(pid), out);
        }
    }

    pub(super) fn show_pause(&self, status: &mut TaskStatus) {
        if self.is_paused() {
            status.health = Some(false);
            status.replace_message("its container is paused; hint: run docker unpause on its node");
        }
    }
}
