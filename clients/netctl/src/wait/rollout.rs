//! Waits until an update or a rollback has replaced a service's tasks.

use model::{
    ApiError, Name,
    api::{ServiceView, TaskView},
    intent::RolloutState,
};

use super::{Poller, format_seconds, not_converged};
use crate::{
    context::{Context, WaitArgs},
    progress::Progress,
};

/// The tasks of a larger service are too costly to list at every poll.
const MAX_LISTED_TASKS: u32 = 200;

/// What the user has asked for. A completed rollback is a success for one, and a failure for the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RolloutTarget {
    Update,
    Rollback,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RolloutProgress {
    /// The rollout completed successfully.
    pub(crate) done: bool,
    /// Why the rollout will not complete.
    pub(crate) failed: Option<String>,
    /// The progress line.
    pub(crate) line: String,
}

impl RolloutProgress {
    fn completed() -> Self {
        Self {
            done: true,
            failed: None,
            line: String::new(),
        }
    }

    fn running(line: String) -> Self {
        Self {
            done: false,
            failed: None,
            line,
        }
    }

    fn failure(reason: String) -> Self {
        Self {
            done: false,
            failed: Some(reason),
            line: String::new(),
        }
    }
}

/// Evaluates a service's last rollout: the replacement of its tasks in batches.
pub(crate) fn rollout_progress(view: &ServiceView, target: RolloutTarget) -> RolloutProgress {
    progress_of_tasks(view, &[], target)
}

/// Like [`rollout_progress`], but does not count those of `tasks` that their nodes have yet to replace.
pub(super) fn progress_of_tasks(view: &ServiceView, tasks: &[TaskView], target: RolloutTarget) -> RolloutProgress {
    let name = &view.name;
    let Some(rollout) = &view.service.rollout else {
        return RolloutProgress::completed();
    };
    let pending: u32 = rollout.pending.iter().map(|p| p.slots.len()).sum();
    let total = view.wanted.max(pending);
    let why = if rollout.message.is_empty() {
        String::new()
    } else {
        format!(": {}", rollout.message)
    };

    let unreplaced = tasks
        .iter()
        .filter(|task| task.desired && task.generation != view.service.generation)
        .filter(|task| !rollout.is_pending(task.slot) && !rollout.surge.contains(task.slot))
        .count();
    let replaced = ((total - pending) as usize).saturating_sub(unreplaced);
    let count = format!("{replaced} of {total} tasks");
    let stuck = view.stuck.as_ref().map(|s| format!("; {s}")).unwrap_or_default();

    match (rollout.state, target) {
        (RolloutState::Updating, _) => RolloutProgress::running(format!("{name}: {count} are updated{stuck}")),
        (RolloutState::RollbackStarted, _) => {
            RolloutProgress::running(format!("{name}: {count} are rolled back{why}{stuck}"))
        }
        (RolloutState::Completed, _) | (RolloutState::RollbackCompleted, RolloutTarget::Rollback) => {
            RolloutProgress::completed()
        }
        // An update resumed a paused rollback, which ended at the requested spec.
        (RolloutState::RollbackCompleted, RolloutTarget::Update) if rollout.message.is_empty() => {
            RolloutProgress::completed()
        }
        (RolloutState::Paused, _) => {
            RolloutProgress::failure(format!("the update of {name} is paused, {count} are updated{why}"))
        }
        (RolloutState::RollbackPaused, _) => RolloutProgress::failure(format!(
            "the rollback of {name} is paused, {count} are rolled back{why}"
        )),
        (RolloutState::RollbackCompleted, RolloutTarget::Update) => {
            RolloutProgress::failure(format!("the update of {name} was rolled back{why}"))
        }
    }
}

/// Adds why a node holds an update back while the old tasks stay ready.
pub(super) fn with_reason_for_hold(line: &str, view: &ServiceView) -> String {
    match &view.failing {
        Some(reason) if view.ready >= view.wanted => format!("{line}; {reason}"),
        _ => line.to_owned(),
    }
}

/// Waits until a rollout ends. The timeout restarts on progress.
///
/// # Errors
/// [`Code::NotConverged`] with the reason if it pauses, rolls back or stalls.
pub(crate) async fn rolled_out(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    target: RolloutTarget,
    progress: &mut Progress,
) -> Result<(), ApiError> {
    let mut poller = Poller::new(args.timeout);
    let path = format!("/v1/services/{name}");
    let mut last_line = String::new();

    loop {
        let timeout_error = match cx.client.get::<ServiceView>(&path).await {
            Ok(view) => {
                let status = rollout_progress(&view, target);
                if status.done {
                    // Report tolerated failures too.
                    if let Some(rollout) = view
                        .service
                        .rollout
                        .filter(|rollout| !rollout.message.is_empty() && !rollout.is_rollback())
                    {
                        progress.note(&format!("note: {}", rollout.message));
                    }
                    return Ok(());
                }
                if status.line != last_line {
                    last_line.clone_from(&status.line);
                    poller.extend(args.timeout);
                }

                // Without the tasks, which only the leader knows, the count includes the batch that has begun.
                let tasks: Vec<TaskView> = if view.wanted <= MAX_LISTED_TASKS {
                    cx.client.get(&format!("{path}/tasks")).await.unwrap_or_default()
                } else {
                    Vec::new()
                };
                let status = progress_of_tasks(&view, &tasks, target);
                if let Some(why) = status.failed {
                    return Err(not_converged(why, &format!("netctl service ps {name}")));
                }

                // A changed reason is no progress, so it does not extend the timeout.
                let line = with_reason_for_hold(&status.line, &view);
                progress.set_status(&line);
                let waited = format_seconds(poller.waited());
                not_converged(
                    format!("accepted, but not finished after {waited}: {line}"),
                    &format!("netctl service ps {name}"),
                )
            }
            Err(e) if e.retryable => {
                progress.set_status(&format!("{name}: {}", e.message));
                not_converged(e.message, "netctl status")
            }
            Err(e) => return Err(e),
        };
        if !poller.wait().await {
            return Err(timeout_error);
        }
    }
}
