//! Evaluates the attempts of a job: a service whose tasks each run until they have succeeded once.
//!
//! A *slot* is one replica's position, and has a task for each attempt. netd lists the tasks by slot, the
//! newest first. A task's *generation* tells the current run of the job from earlier ones.

use std::collections::BTreeSet;

use model::{
    api::{ServiceView, TaskState, TaskView},
    reasons::BackendReason,
};

/// Whether the tasks of one slot show a running attempt, and no failure in this run of the job.
///
/// Retries do not count as progress, or a job that always fails would never time out.
pub(super) fn is_on_first_attempt(slot: &[TaskView]) -> bool {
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
pub(super) fn remove_unreported_ends(job: &ServiceView, tasks: &mut Vec<TaskView>) -> Option<TaskView> {
    let backends = job.backends.iter();
    let ended = backends.filter(|backend| backend.has_reason(BackendReason::EndedUnreported));
    let ended = BTreeSet::from_iter(ended.map(|backend| backend.unit(&job.name)));

    let has_ended = |task: &TaskView| task.desired && ended.contains(&(task.node, task.id.clone()));
    let first = tasks.iter().find(|task| has_ended(task)).cloned();
    tasks.retain(|task| !has_ended(task));
    first
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::waits::fixture;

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
