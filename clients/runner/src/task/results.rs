//! Handles the results of a task's actions, and the end of its process.
//!
//! This is the main transition table of the state machine in the parent module. Its methods append the resulting
//! actions to `out`.

use std::time::Duration;

use model::{
    api::TaskState,
    reasons::{TaskReason, task_messages},
};

use super::{
    CheckRules, HealthFailure, KILL_INTERVAL, Phase, ProcessEnd, Task, TaskAction, TaskEvent,
    checks::{CheckResult, Checks},
    policy::{self, RestartDecision},
};

impl Task {
    /// Handles action results and process exits. Drops a result that does not fit the phase as stale.
    pub(super) fn handle_result(&mut self, now: Duration, event: TaskEvent, out: &mut Vec<TaskAction>) {
        match (&mut self.phase, event) {
            (Phase::Attaching, TaskEvent::Attached { .. }) => {
                self.attached = true;
                self.attach_backoff.reset();
                if self.is_outdated() {
                    self.detach(out);
                } else {
                    self.start(now, out);
                }
            }
            (Phase::Attaching, TaskEvent::NotAttached(why)) => {
                if self.is_outdated() {
                    return self.detach(out);
                }
                self.attach_failed(now, &why, out);
            }
            (Phase::Running { .. }, TaskEvent::Attached { same_netns: false }) => {
                // The process is not in the namespace that netd serves, so it has no network.
                out.push(TaskAction::Kill);
            }
            (Phase::Running { attach_at, .. }, TaskEvent::NotAttached(_)) => {
                *attach_at = Some(now + self.attach_backoff.next_delay());
            }
            (Phase::Running { .. }, TaskEvent::Attached { same_netns: true }) => {
                self.attach_backoff.reset();
            }

            (Phase::AwaitingData { .. }, TaskEvent::DataChecked(result)) => self.on_data_checked(now, result, out),
            // The pulled image has a volume that must not start empty. The start is cancelled, and the next one waits in
            // `AwaitingData`, where it sees changes of the assignment.
            (
                Phase::Starting,
                TaskEvent::Delayed {
                    why,
                    reason: Some(TaskReason::AwaitsData),
                    ..
                },
            ) => {
                self.interruption = Some(why);
            }
            (Phase::Starting, TaskEvent::Delayed { why, reason, move_away }) => {
                self.report_delay(&why, reason, move_away, out)
            }
            (Phase::Starting, TaskEvent::ImageCheck(check)) => self.image_check = check.map(|check| *check),
            (Phase::Starting, TaskEvent::Started { pid }) => self.on_started(now, pid, out),
            // An interruption, such as the end of a lease, is no fault of the task. It bypasses the restart policy.
            (Phase::Starting, TaskEvent::NotStarted(_)) | (Phase::Stopping { .. }, TaskEvent::NoProcessLeft)
                if self.interruption.is_some() =>
            {
                self.resume(now, out)
            }
            (Phase::Starting, TaskEvent::NotStarted(why)) => {
                // The namespace may be gone, so attach again before the next start.
                self.attached = false;
                let end = ProcessEnd {
                    description: why,
                    code: None,
                    reason: None,
                };
                self.on_ended(now, TaskState::Rejected, &end, Duration::ZERO, out);
            }

            (Phase::Running { since, .. }, TaskEvent::Exiting) => {
                self.phase = Phase::Exiting { since: *since };
                self.report_exiting(out);
            }
            (Phase::Running { since, .. } | Phase::Exiting { since }, TaskEvent::Exited(end)) => {
                let ran = now.saturating_sub(*since);
                self.health = None;
                self.phase = Phase::Ending {
                    end,
                    ran,
                    kill_at: now + KILL_INTERVAL,
                };
                out.push(TaskAction::Kill);
            }

            // A frozen container cannot answer, so its probes must not count as failures.
            (Phase::Running { checks, trial, .. }, TaskEvent::Probed { number, .. }) if self.paused => {
                let trial_checks = trial.as_mut().map(|trial| &mut trial.checks);
                for checks in checks.iter_mut().chain(trial_checks) {
                    checks.discard(now, number);
                }
            }
            (Phase::Running { .. }, TaskEvent::Probed { number, answer }) => {
                self.on_probe_result(now, number, answer, out)
            }

            (Phase::Ending { end, ran, .. }, TaskEvent::NoProcessLeft) => {
                let end = end.clone();
                let ran = *ran;
                self.on_ended(now, TaskState::Failed, &end, ran, out);
            }
            (
                Phase::Stopping {
                    unhealthy: Some(failure),
                    ..
                },
                TaskEvent::NoProcessLeft,
            ) => {
                let HealthFailure { description, ran } = failure.clone();
                let end = ProcessEnd {
                    description,
                    code: None,
                    reason: Some(TaskReason::Unhealthy),
                };
                self.on_ended(now, TaskState::Failed, &end, ran, out);
            }

            (Phase::Draining | Phase::Stopping { .. }, TaskEvent::NoProcessLeft) => self.detach(out),
            (Phase::Draining, TaskEvent::Drained) => self.stop(now, None, out),
            (Phase::Detaching, TaskEvent::Detached) => self.on_detached(now, out),
            (Phase::Detaching, TaskEvent::NotRenewed) if self.attached => {
                self.renews_namespace = false;
                if self.is_outdated() {
                    self.detach(out);
                } else {
                    self.start(now, out);
                }
            }
            (Phase::Detaching, TaskEvent::NotDetached(_) | TaskEvent::NotRenewed) => {
                // The failed request may still take effect, so the task must not restart in its old namespace.
                if self.renews_namespace {
                    self.attached = false;
                }
                let until = now + self.attach_backoff.next_delay();
                self.phase = Phase::DetachPause { until };
            }
            _ => {}
        }
    }

    fn on_detached(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        self.found_draining = false;
        self.attached = false;
        self.attach_backoff.reset();
        if std::mem::take(&mut self.renews_namespace) && !self.is_outdated() {
            return self.attach_or_forget(now, out);
        }
        if self.final_status.is_some() && !self.is_outdated() {
            self.phase = Phase::Done;
            return;
        }

        if std::mem::take(&mut self.is_attempt_open) {
            self.health = None;
            self.report(TaskState::Shutdown, "", None, out);
        }
        self.start_over(now, out);
    }

    fn on_started(&mut self, now: Duration, pid: u32, out: &mut Vec<TaskAction>) {
        let order = self.current.as_ref();
        let rules = order.and_then(|order| CheckRules::of_task(&order.task, self.image_check.as_ref()));
        if rules.is_some() && order.is_some_and(|order| order.task.health.is_none()) {
            // The check comes from the image. netd knows of none, so it would take a missing result for a good one.
            self.health = Some(false);
        }

        self.phase = Phase::Running {
            pid,
            since: now,
            attach_at: None,
            checks: rules.map(|rules| Checks::new(rules, now, false)),
            trial: None,
        };
        self.report(TaskState::Running, "", Some(pid), out);

        // Catch up with whatever has changed during the start.
        if let Some(why) = self.interruption.take() {
            self.interrupt(now, why, out);
        }
        self.enforce_lease(now, out);
        self.update_in_place(now, out);
        self.reconcile(now, out);
    }

    fn on_probe_result(&mut self, now: Duration, number: u32, answer: Result<(), String>, out: &mut Vec<TaskAction>) {
        if self.on_trial_probe(now, number, &answer, out) {
            return;
        }
        let Phase::Running {
            pid,
            since,
            checks: Some(checks),
            ..
        } = &mut self.phase
        else {
            return;
        };
        let pid = *pid;
        let ran = now.saturating_sub(*since);

        let slow_start = self.current.as_ref().is_some_and(|order| order.task.details.slow_start);
        match checks.record_result(now, number, answer) {
            None => {}
            Some(CheckResult::Healthy(last_failure)) => {
                self.health = Some(true);
                self.policy.record_good_start();
                match last_failure {
                    Some(why) => self.report_undecided_check(&why, pid, out),
                    None => self.report(TaskState::Running, "", Some(pid), out),
                }
            }
            Some(CheckResult::NotYet(why)) => self.report_undecided_check(&why, pid, out),
            // With a slow start, failures do not end a task that has never been healthy.
            Some(CheckResult::Unhealthy(why)) if slow_start && self.health != Some(true) => {
                self.report_undecided_check(&task_messages::describe_undecided_check(0, 0, &why), pid, out);
            }
            Some(CheckResult::Unhealthy(why)) => {
                let why = format!("{}: {why}", task_messages::UNHEALTHY);
                self.health = Some(false);
                self.report_with_reason(TaskState::Running, &why, Some(TaskReason::Unhealthy), Some(pid), out);
                // Skip the drain, since the task does not respond.
                self.stop(now, Some(HealthFailure { description: why, ran }), out);
            }
        }
    }

    fn report_undecided_check(&mut self, message: &str, pid: u32, out: &mut Vec<TaskAction>) {
        let reason = Some(TaskReason::CheckUndecided);
        self.report_with_reason(TaskState::Running, message, reason, Some(pid), out);
    }

    /// Applies the restart policy to a task that has ended by itself after running for `ran`.
    /// `failure` is the state to report, unless the task is complete.
    pub(super) fn on_ended(
        &mut self,
        now: Duration,
        failure: TaskState,
        end: &ProcessEnd,
        ran: Duration,
        out: &mut Vec<TaskAction>,
    ) {
        self.health = None;
        let order = match &self.current {
            Some(order) if !self.is_outdated() => order,
            _ => return self.detach(out),
        };

        self.is_attempt_open = false;
        let rules = &order.task.restart;
        let next = match self.policy.decide_restart(rules, now, ran, end.succeeded()) {
            RestartDecision::RestartAfter(pause) if order.task.constant_delay => {
                RestartDecision::RestartAfter(policy::without_backoff(rules, pause))
            }
            next => next,
        };

        let (state, message) = describe_end(end, failure, next);
        let mut status = self.status(state, &message, None);
        if state != TaskState::Complete {
            status.reason = end.reason;
        }
        status.exhausted = next == RestartDecision::Exhausted;
        let recent = self.policy.recent_restarts();
        let fails_again = state == TaskState::Failed && matches!(next, RestartDecision::RestartAfter(_));
        status.attempts_of_failing_start = (fails_again && self.policy.keeps_failing_at_start()).then_some(recent);
        self.report_if_changed(status.clone(), out);

        if let RestartDecision::RestartAfter(pause) = next {
            self.phase = Phase::Pause { until: now + pause };
            out.push(TaskAction::SaveRecord { recent, done: None });
            return;
        }
        self.final_status = Some(status.clone());
        out.push(TaskAction::SaveRecord {
            recent,
            done: Some(status),
        });
        self.detach(out);
    }
}

/// Returns the state and the message to report for `end`. The state is `failure`, unless the task is complete.
fn describe_end(end: &ProcessEnd, failure: TaskState, next: RestartDecision) -> (TaskState, String) {
    let consequence = match next {
        RestartDecision::RestartAfter(pause) if pause.is_zero() => "tried again at once".to_owned(),
        RestartDecision::RestartAfter(pause) => format!("next try in {} s", pause.as_secs_f64()),
        RestartDecision::NoRestart if end.succeeded() => return (TaskState::Complete, String::new()),
        RestartDecision::NoRestart => "not restarted".to_owned(),
        RestartDecision::Exhausted => "restarts on this node are used up".to_owned(),
    };
    (failure, format!("{}, {consequence}", end.description))
}
