//! Waits until a job is over.

use model::{
    ApiError, Name,
    api::{ServiceView, TaskState, TaskView},
};

use super::{Poller, ServiceProgress, not_converged, read_service_and_tasks, task_summary};
use crate::{
    context::{Context, WaitArgs},
    progress::Progress,
};

/// Most failures to name.
const NAMED: usize = 3;

pub(super) fn progress(job: &ServiceView, tasks: &[TaskView]) -> ServiceProgress {
    let over = job.complete + job.failed >= job.wanted && job.service.problem.is_none();
    let newest = tasks.chunk_by(|a, b| a.slot == b.slot).filter_map(<[_]>::first);
    let failures = newest.filter(|t| t.generation == job.service.generation && t.state.is_failure());
    let failures = failures
        .take(NAMED)
        .map(|t| format!("{} on {}: {}", t.id, t.hostname, task_summary(t)));
    ServiceProgress {
        done: over && job.failed == 0,
        ready: job.complete as usize,
        wanted: job.wanted as usize,
        lag: job.trouble().into_iter().chain(failures).collect(),
        hopeless: over && job.failed > 0,
        job: true,
    }
}

/// Whether a task runs whose slot has not failed in this run.
fn is_working(tasks: &[TaskView]) -> bool {
    tasks.chunk_by(|a, b| a.slot == b.slot).any(|slot| {
        let running = slot.iter().find(|t| t.desired && t.state == TaskState::Running);
        running.is_some_and(|now| {
            !slot
                .iter()
                .any(|t| t.generation == now.generation && t.state.is_failure())
        })
    })
}

/// The timeout counts only time without progress, since a job may take any time.
pub(super) async fn completed(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    shown: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    let (mut poller, mut complete) = (Poller::new(args.timeout), 0);
    loop {
        let late = match read_service_and_tasks(cx, name).await {
            Ok((job, tasks)) => {
                let v = progress(&job, &tasks);
                if v.done {
                    return Ok(v);
                }
                let mut line = format!("{} of {} tasks completed", v.ready, v.wanted);
                line.extend(v.lag.iter().flat_map(|why| ["; ", why]));
                if v.hopeless {
                    return Err(not_converged(
                        format!("the job {name} has failed: {line}"),
                        &format!("netctl service logs {name}"),
                    ));
                }
                if std::mem::replace(&mut complete, v.ready) < v.ready || is_working(&tasks) {
                    poller.grant(args.timeout);
                }
                shown.say(&format!("{name}: {line}"));
                not_converged(
                    format!("the job {name} is accepted, but not over: {line}"),
                    &format!("netctl service ps {name}"),
                )
            }
            Err(e) if e.retryable => not_converged(e.message, "netctl status"),
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(late);
        }
    }
}
