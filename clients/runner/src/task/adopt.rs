//! Rebuilds a task's state machine from the record of the previous netd-run.

use std::time::Duration;

use model::{EndpointId, api::TaskState};

use super::{CheckRules, Leftover, Phase, ProcessEnd, Task, checks::Checks, policy::RestartPolicy};

/// How long a task that was found dead waits for netd before it is started again without it.
const ASK: Duration = Duration::from_secs(1);

impl Task {
    /// Adopts a task from a previous run. Its assignment stands until netd says otherwise.
    pub(crate) fn found(now: Duration, found: Leftover) -> Self {
        let Leftover { order, pid, .. } = found;
        let mut task = Task::new(order.task.id.clone());
        let checks = CheckRules::of_task(&order.task, found.image_check.as_ref());
        task.image_check = found.image_check;
        task.wanted = Some(order.clone());
        task.current = Some(order);
        task.restarts = found.restarts;
        task.policy = RestartPolicy::found(now, found.recent);
        task.begun_before = true;
        task.attached = found.attached;
        if let Some(status) = found.done {
            task.last = Some(status.clone());
            task.finished = Some(status);
            task.phase = Phase::Done;
            return task;
        }
        task.found_draining = found.draining;
        task.asking = pid.is_none();
        task.phase = match pid {
            Some(pid) => {
                task.open = true;
                task.health = found.health;
                // netd may have restarted too, so report at the first opportunity.
                task.last = Some(task.status(TaskState::Running, "", Some(pid)));
                let healthy = found.health == Some(true);
                Phase::Running {
                    pid,
                    since: now,
                    attach_at: None,
                    checks: checks.map(|c| Checks::new(c, now, healthy)),
                    trial: None,
                }
            }
            None => Phase::Pause { until: now + ASK },
        };
        task
    }

    /// A task whose first attach was interrupted. Its endpoint goes as soon as netd has said whether it is wanted.
    pub(crate) fn found_attaching(id: EndpointId) -> Self {
        Task {
            attached: true,
            ..Task::new(id)
        }
    }

    /// The process ended while no netd-run watched it. That counts as a failure, since it may have been one.
    pub(crate) fn lose_exit_status(&mut self) {
        let how = "ended while netd-run was not running, so its exit status is not known".to_owned();
        self.unseen_end = Some(ProcessEnd {
            how,
            code: None,
            reason: None,
        });
    }
}
