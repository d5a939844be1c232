//! Waits for a job: a service whose tasks each run until they have succeeded once.
//!
//! A *slot* is one replica's position, and has a task for each attempt. netd lists the tasks by slot, the
//! newest first. A task's *generation* tells the current run of the job from earlier ones.

use std::collections::BTreeSet;

use model::{
    ApiError, Name,
    api::{ServiceView, TaskState, TaskView},
    reasons::BackendReason,
};

use super::{Poller, Required, ServiceProgress, judge_service, not_converged, read_service_and_tasks};
use crate::{
    context::{Context, WaitArgs},
    progress::Progress,
};

/// Whether the tasks of one slot show a running attempt, and no failure in this run of the job.
///
/// Retries do not count as progress, or a job that always fails would never time out.
fn is_on_first_attempt(slot: &[TaskView]) -> bool {
    let Some(current) = slot
        .iter()
        .find(|task| task.desired && task.state == TaskState::Running)
    else {
        return false;
    };
    let mut attempts = slot.iter().filter(|task| task.generation == current.generation);
    !attempts.any(|task| task.state.is_failure())
}

/// Removes the tasks that are listed as running only because their node's netd is down. Returns one of them.
fn remove_unreported_ends(job: &ServiceView, tasks: &mut Vec<TaskView>) -> Option<TaskView> {
    let backends = job.backends.iter();
    let ended = backends.filter(|backend| backend.has_reason(BackendReason::EndedUnreported));
    let ended = BTreeSet::from_iter(ended.map(|backend| backend.unit(&job.name)));

    let has_ended = |task: &TaskView| task.desired && ended.contains(&(task.node, task.id.clone()));
    let first = tasks.iter().find(|task| has_ended(task)).cloned();
    tasks.retain(|task| !has_ended(task));
    first
}

/// Polls a job until all its tasks have succeeded, or it has failed.
///
/// The timeout counts only time without progress, since a job may take any time.
pub(super) async fn until_completed(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    required: Required,
    spinner: &mut Progress,
) -> Result<ServiceProgress, ApiError> {
    let mut poller = Poller::new(args.timeout);
    let mut completed_before = 0;
    loop {
        let poll = async {
            let (job, tasks) = read_service_and_tasks(cx, name).await?;
            let status = judge_service(cx, job.clone(), &tasks, required, spinner).await?;
            Ok::<_, ApiError>((status, job, tasks))
        };
        let polled = poll.await;
        let timeout_error = match polled {
            Ok((status, job, mut tasks)) => {
                if status.done {
                    return Ok(status);
                }

                let mut line = format!("{} of {} tasks completed", status.ready, status.wanted);
                line.extend(status.lag.iter().flat_map(|why| ["; ", why]));
                if status.hopeless {
                    return Err(not_converged(
                        format!("the job {name} has failed: {line}"),
                        &format!("netctl service logs {name}"),
                    ));
                }

                let mut hint = format!("netctl service ps {name}");
                if let Some(TaskView { id, hostname, .. }) = remove_unreported_ends(&job, &mut tasks) {
                    line.push_str(&format!(
                        "; {id} has ended on {hostname}, whose netd is down and cannot report how"
                    ));
                    hint = format!("start or unlock netd on {hostname}\n{hint}");
                }

                let is_working = tasks.chunk_by(|a, b| a.slot == b.slot).any(is_on_first_attempt);
                if status.ready > completed_before || is_working {
                    poller.grant(args.timeout);
                }
                completed_before = status.ready;

                spinner.set_status(&format!("{name}: {line}"));
                not_converged(format!("the job {name} is accepted, but not over: {line}"), &hint)
            }
            Err(e) if e.retryable => not_converged(e.message, "netctl status"),
            Err(e) => return Err(e),
        };

        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn an_unreported_end_is_recognised_by_its_reason() {
        for (reason, why, has_ended) in [
            (BackendReason::EndedUnreported, "some other words", true),
            (BackendReason::Other, "draining", false),
        ] {
            let mut job = fixture::service();
            job.backends[0].reason = Some(reason);
            job.backends[0].why = Some(why.to_owned());
            let mut tasks = fixture::tasks();
            let listed = tasks.len();

            let ended = remove_unreported_ends(&job, &mut tasks).map(|task| task.id.to_string());
            assert_eq!(ended.as_deref(), has_ended.then_some("web.1"), "{why}");
            assert_eq!(tasks.len(), listed - usize::from(has_ended), "{why}");
        }
    }
}
