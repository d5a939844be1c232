//! Evaluates how far an update or a rollback has replaced a service's tasks.

use model::{
    api::{ServiceView, TaskView},
    intent::RolloutState,
};

/// What the user has asked for. A completed rollback is a success for one, and a failure for the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RolloutTarget {
    Update,
    Rollback,
}

#[derive(Debug, PartialEq, Eq)]
pub struct RolloutProgress {
    /// The rollout completed successfully.
    pub done: bool,
    /// Why the rollout will not complete.
    pub failed: Option<String>,
    /// The progress line.
    pub line: String,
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
pub fn rollout_progress(view: &ServiceView, target: RolloutTarget) -> RolloutProgress {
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
