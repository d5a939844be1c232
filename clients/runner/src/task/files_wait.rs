//! Keeps a task from starting without the files that its assignment expects. [`model::data_rules`] has the rules.
//!
//! The check comes before each start. It also comes before a running task is stopped for an update. Until it passes,
//! the update is *held*: the task goes on as if it had not got the new assignment.
//!
//! After a reboot or a drain there is no task to go on. The node then starts the *former task* that the assignment has.
//! It also restarts the old task as that one if the update has moved the service to another network.

use std::time::Duration;

use model::{
    api::{TaskState, TaskStatus},
    data_rules::may_hold_update,
    reasons::TaskReason,
};

use super::{DataWait, FilesObstacle, Phase, Task, TaskAction, TaskOrder, data_wait::RECHECK_INTERVAL};

#[derive(Debug)]
pub(super) struct HeldUpdate {
    order: TaskOrder,
    /// When to check again; `None` while a check is under way.
    pub(super) check_at: Option<Duration>,
    /// The result of the last check.
    why: Option<String>,
}

impl TaskOrder {
    fn former(&self) -> Option<TaskOrder> {
        Some(TaskOrder {
            node: self.node,
            task: self.task.details.former_task.as_deref()?.clone(),
        })
    }
}

impl Task {
    /// Accepts an assignment, or holds it until its files are checked.
    pub(super) fn accept_or_hold(&mut self, now: Duration, order: TaskOrder, out: &mut Vec<TaskAction>) {
        let former = order.former();
        if self.is_new() && former.is_some() {
            // Nothing starts before the check, but the former task already keeps rivals off its files.
            self.wanted = former;
        } else if !self.must_hold(&order, former.as_ref()) {
            return self.accept(now, order, out);
        } else if let Some(former) = former.filter(|former| self.is_wanted(former)) {
            // The files that the old task expects may change during the hold, and so may its rivals.
            self.on_assigned(now, former, out);
        }

        out.push(TaskAction::CheckFiles(Box::new(order.clone())));
        let why = self.held_update.take().and_then(|held| held.why);
        self.held_update = Some(Box::new(HeldUpdate {
            order,
            check_at: None,
            why,
        }));
    }

    /// Whether the slot has just come to this node, or the node has booted.
    fn is_new(&self) -> bool {
        self.current.is_none() && matches!(self.phase, Phase::Idle)
    }

    fn is_wanted(&self, order: &TaskOrder) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.is_same_task(order))
    }

    /// Whether the wanted task is of the generation of `former`, but on other networks.
    fn has_other_networks_than(&self, former: &TaskOrder) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| {
            wanted.task.generation == former.task.generation && wanted.task.networks != former.task.networks
        })
    }

    /// Whether `order` replaces a task that should go on until the new one has its files.
    fn must_hold(&self, order: &TaskOrder, former: Option<&TaskOrder>) -> bool {
        let replaces_task = self.current.as_ref().is_some_and(|current| {
            current.task.identity == order.task.identity
                && !current.is_same_task(order)
                && !current.can_update_to(order)
        });

        let is_former = former.is_some_and(|former| self.is_wanted(former) || self.has_other_networks_than(former));
        let is_held = self.held_update.is_some();
        // The former task is about to be attached, after the removal of an endpoint that an earlier netd-run has left.
        let awaits_former = self.current.is_none() && is_held && is_former;
        let is_worth_keeping = match self.phase {
            Phase::Running { .. } => true,
            // It may be waiting for files that the user has released. Only a former task is told of that.
            Phase::AwaitingData { .. } => is_former,
            // The messages of a task that keeps failing would hide why its update waits.
            _ => is_held || (is_former && self.final_status.is_none() && !self.policy.is_in_crash_loop()),
        };
        (replaces_task || awaits_former) && is_worth_keeping && may_hold_update(&order.task.details.expected_files)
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
        result: Result<(), FilesObstacle>,
        out: &mut Vec<TaskAction>,
    ) {
        if let Some(held) = self.held_update.as_mut().filter(|held| held.order == order) {
            let Err(obstacle) = result else {
                return self.accept(now, order, out);
            };
            held.why = Some(obstacle.why.clone());
            held.check_at = Some(now + RECHECK_INTERVAL);
            if self.is_new() {
                return self.start_former_or_wait(now, &order, &obstacle, out);
            }
            // Only now is it clear that the update will not restart the task anyway.
            if let Some(former) = order.former().filter(|former| self.has_other_networks_than(former))
                && obstacle.is_due_to_mounts
            {
                return self.on_assigned(now, former, out);
            }
            return self.report_running(out);
        }
        if !matches!(self.phase, Phase::AwaitingData { check_at: None }) {
            return;
        }

        match result {
            // The assignment has changed during the check.
            _ if self.current() != Some(&order) => self.check_data(out),
            Ok(()) => out.push(TaskAction::CheckData),
            Err(FilesObstacle { why, .. }) => self.on_data_checked(now, Err(DataWait::new(why)), out),
        }
    }

    /// Starts the former task of a new slot, whose `update` has met `obstacle`.
    ///
    /// If the mounts are not the cause, the slot only waits. The update may have run before a reboot, and an older
    /// version must not come to its data.
    fn start_former_or_wait(
        &mut self,
        now: Duration,
        update: &TaskOrder,
        obstacle: &FilesObstacle,
        out: &mut Vec<TaskAction>,
    ) {
        if obstacle.is_due_to_mounts {
            return self.reconcile(now, out);
        }

        let mut status = self.status(TaskState::Preparing, &obstacle.why, None);
        status.generation = update.task.generation;
        status.reason = Some(TaskReason::AwaitsData);
        self.report_if_changed(status, out);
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
