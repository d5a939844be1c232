//! Rebuilds a task's state machine from the record of the previous netd-run.
//!
//! Tasks keep running while netd-run restarts. One whose process still exists goes on in `Running`. One whose
//! process is gone waits briefly for netd to confirm its assignment, and then starts again.

use std::time::Duration;

use model::{EndpointId, api::TaskState};

use super::{AdoptedTask, CheckRules, Phase, ProcessEnd, Task, checks::Checks, policy::RestartPolicy};

/// How long a task that was found dead waits for netd before it is started again without it.
const NETD_WAIT: Duration = Duration::from_secs(1);

impl Task {
    /// Adopts a task from a previous run. Its assignment stands until netd says otherwise.
    pub(crate) fn adopt(now: Duration, leftover: AdoptedTask) -> Self {
        let AdoptedTask { order, pid, .. } = leftover;
        let mut task = Task::new(order.task.id.clone());
        let checks = CheckRules::of_task(&order.task, leftover.image_check.as_ref());
        task.image_check = leftover.image_check;
        task.wanted = Some(order.clone());
        task.current = Some(order);
        task.restarts = leftover.restarts;
        task.policy = RestartPolicy::restore(now, leftover.recent);
        task.has_attempted = true;
        task.attached = leftover.attached;

        if let Some(status) = leftover.done {
            task.last_report = Some(status.clone());
            task.final_status = Some(status);
            task.phase = Phase::Done;
            return task;
        }

        task.found_draining = leftover.draining;
        task.awaits_netd = pid.is_none();
        task.phase = match pid {
            Some(pid) => {
                task.is_attempt_open = true;
                task.health = leftover.health;
                // netd may have restarted too, so report at the first opportunity.
                task.last_report = Some(task.status(TaskState::Running, "", Some(pid)));
                let healthy = leftover.health == Some(true);
                Phase::Running {
                    pid,
                    since: now,
                    attach_at: None,
                    checks: checks.map(|rules| Checks::new(rules, now, healthy)),
                    trial: None,
                }
            }
            None => Phase::Pause { until: now + NETD_WAIT },
        };
        task
    }

    /// Adopts a task whose first attach was interrupted. Its endpoint is removed as soon as netd has said whether
    /// the task is still assigned.
    pub(crate) fn adopt_attaching(id: EndpointId) -> Self {
        Task {
            attached: true,
            ..Task::new(id)
        }
    }

    /// Notes that the process ended while no netd-run watched it. That counts as a failure, since it may have been one.
    pub(crate) fn note_unseen_exit(&mut self) {
        let description = "ended while netd-run was not running, so its exit status is not known".to_owned();
        self.unseen_end = Some(ProcessEnd {
            description,
            code: None,
            reason: None,
        });
    }
}
