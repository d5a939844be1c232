//! Keeps a task from starting without the files that its assignment expects. [`model::data_rules`] has the rules.
//!
//! The check comes before each start. It also comes before a running task is stopped for an update. Until it passes,
//! the update is *held*: the task goes on as if it had not got the new assignment.

use std::time::Duration;

use model::{
    api::{TaskState, TaskStatus},
    data_rules::may_hold_update,
    reasons::TaskReason,
};

use super::{DataWait, Phase, Task, TaskAction, TaskOrder, data_wait::RECHECK_INTERVAL};

#[derive(Debug)]
pub(super) struct HeldUpdate {
    order: TaskOrder,
    /// When to check again; `None` while a check is under way.
    pub(super) check_at: Option<Duration>,
    /// The result of the last check.
    why: Option<String>,
}

impl Task {
    /// Accepts an assignment, or holds it until its files are checked.
    pub(super) fn accept_or_hold(&mut self, now: Duration, order: TaskOrder, out: &mut Vec<TaskAction>) {
        let is_serving = matches!(self.phase, Phase::Running { .. }) || self.held_update.is_some();
        let replaces_task = self.current.as_ref().is_some_and(|current| {
            current.task.identity == order.task.identity
                && !current.is_same_task(&order)
                && !current.can_update_to(&order)
        });
        if !(is_serving && replaces_task && may_hold_update(&order.task.details.expected_files)) {
            return self.accept(now, order, out);
        }

        out.push(TaskAction::CheckFiles(Box::new(order.clone())));
        let why = self.held_update.take().and_then(|held| held.why);
        self.held_update = Some(Box::new(HeldUpdate {
            order,
            check_at: None,
            why,
        }));
    }

    fn accept(&mut self, now: Duration, order: TaskOrder, out: &mut Vec<TaskAction>) {
        let was_reported = self.held_update.take().is_some_and(|held| held.why.is_some());
        self.on_assigned(now, order, out);
        if was_reported {
            self.report_running(out);
        }
    }

    /// Returns the assignment of the update that is held, if any.
    pub(crate) fn held_order(&self) -> Option<&TaskOrder> {
        self.held_update.as_ref().map(|held| &held.order)
    }

    pub(super) fn recheck_held_update(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        if let Some(held) = &mut self.held_update
            && held.check_at.take_if(|at| *at <= now).is_some()
        {
            out.push(TaskAction::CheckFiles(Box::new(held.order.clone())));
        }
    }

    /// Returns the current assignment if it expects any files.
    pub(super) fn order_with_expected_files(&self) -> Option<&TaskOrder> {
        self.current()
            .filter(|order| !order.task.details.expected_files.is_empty())
    }

    pub(super) fn on_files_checked(
        &mut self,
        now: Duration,
        order: TaskOrder,
        result: Result<(), String>,
        out: &mut Vec<TaskAction>,
    ) {
        if let Some(held) = self.held_update.as_mut().filter(|held| held.order == order) {
            let Err(why) = result else {
                return self.accept(now, order, out);
            };
            held.why = Some(why);
            held.check_at = Some(now + RECHECK_INTERVAL);
            return self.report_running(out);
        }
        if !matches!(self.phase, Phase::AwaitingData { check_at: None }) {
            return;
        }

        match result {
            // The assignment has changed during the check.
            _ if self.current() != Some(&order) => self.check_data(out),
            Ok(()) => out.push(TaskAction::CheckData),
            Err(why) => self.on_data_checked(now, Err(DataWait { why, move_away: false }), out),
        }
    }

    /// Tells in the status of a running task why its update is held.
    pub(super) fn mark_if_held(&self, status: &mut TaskStatus) {
        if let Some(why) = self.held_update.as_ref().and_then(|held| held.why.as_ref())
            && status.state == TaskState::Running
            && status.message.is_empty()
        {
            status.message.clone_from(why);
            status.reason = Some(TaskReason::AwaitsData);
        }
    }

    fn report_running(&mut self, out: &mut Vec<TaskAction>) {
        if let Phase::Running { pid, .. } = self.phase {
            self.report(TaskState::Running, "", Some(pid), out);
        }
    }
}
