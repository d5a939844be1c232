//! The pure state machine of one task. [`Task::handle`] takes the time and an event, and returns actions.
//! [`Task::next_timer`] says when the next tick is due.
//!
//! ```text
//! Attaching -> Starting -> Running -> Draining -> Stopping -> Detaching -> (forgotten, or Attaching again)
//!     ^  pause      ^         | ended by itself                  ^   |
//!     +--------+    +- Pause <- Ending, or Stopping (unhealthy)  |   +-> Done, when it is not started again here
//!                                                                +- from any other phase, when it is not wanted
//! ```
//!
//! To *attach* is to get an endpoint from netd: a network namespace with addresses. To *drain* is to wait for that
//! endpoint's connections to finish. A task that lacks its [lease] waits in `CutOff` instead of attaching or
//! starting. One that writes to a named volume or a bind passes through `AwaitingData` before each `Starting`.
//!
//! Times are durations on the caller's monotonic clock. The submodules add methods to [`Task`], each for one concern.

mod adopt;
mod check_rules;
mod checks;
mod data_wait;
mod events;
mod files_wait;
mod follow;
mod interruption;
mod lease;
mod pause;
mod policy;
mod results;
mod shutdown;
mod status;
#[cfg(test)]
mod tests;

use std::time::Duration;

use model::{
    EndpointId,
    api::{EndpointCreate, TaskState, TaskStatus},
    reasons::{TaskReason, task_messages},
};
use netd_util::Backoff;

pub(crate) use check_rules::CheckRules;
use checks::Checks;
pub(crate) use events::{
    AdoptedTask, AttachFailure, DataWait, FilesObstacle, ProcessEnd, TaskAction, TaskEvent, TaskOrder,
};
use files_wait::HeldUpdate;
use follow::Trial;
use lease::Lease;
use policy::RestartPolicy;

/// Interval for repeating SIGKILL. Only a process stuck in the kernel survives it.
const KILL_INTERVAL: Duration = Duration::from_secs(5);
/// Delays between attempts to attach, so that immediate failures do not load the machine.
const ATTACH_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));

#[derive(Debug, Clone)]
enum Phase {
    /// No endpoint and no process.
    Idle,
    Attaching,
    /// Waiting to retry a failed attach.
    AttachPause {
        until: Duration,
    },
    /// No process, until a leader confirms the task.
    CutOff,
    /// No process, until no other task is in the way on its data.
    AwaitingData {
        /// When to ask again; `None` while a check is under way.
        check_at: Option<Duration>,
    },
    Starting,
    Running {
        pid: u32,
        since: Duration,
        /// When to ask for the endpoint again, after a refusal.
        attach_at: Option<Duration>,
        checks: Option<Checks>,
        /// A new check, until it has judged the task.
        trial: Option<Box<Trial>>,
    },
    /// The main process exited, with a status that is not known yet.
    Exiting {
        since: Duration,
    },
    /// The main process exited; the remaining ones are being killed.
    Ending {
        end: ProcessEnd,
        ran: Duration,
        kill_at: Duration,
    },
    /// Waiting for the next start.
    Pause {
        until: Duration,
    },
    Draining,
    /// The stop signal has been sent.
    Stopping {
        kill_at: Duration,
        /// Set if a failed health check caused the stop. The restart policy then decides what follows.
        unhealthy: Option<HealthFailure>,
    },
    Detaching,
    /// Waiting to retry a failed detach.
    DetachPause {
        until: Duration,
    },
    /// Ended, and not started again here.
    Done,
}

/// The failed health check for which a task is being stopped.
#[derive(Debug, Clone)]
struct HealthFailure {
    description: String,
    /// How long the task had run by then.
    ran: Duration,
}

/// A task of this node.
#[derive(Debug)]
pub(crate) struct Task {
    id: EndpointId,
    /// netd's latest assignment, or the old task while that one is held; `None` if the task is not assigned here.
    wanted: Option<TaskOrder>,
    /// A newer assignment, whose task would start without its files.
    held_update: Option<Box<HeldUpdate>>,
    /// The assignment that the endpoint and process were created for.
    current: Option<TaskOrder>,
    phase: Phase,
    attach_backoff: Backoff,
    policy: RestartPolicy,
    restarts: u32,
    /// There has been an attempt to run the task, so the next one is a restart.
    has_attempted: bool,
    /// The latest attempt is counted, and has not ended.
    is_attempt_open: bool,
    /// The health to report; `None` without a check or a result.
    health: Option<bool>,
    /// The image's health check, which applies where the service sets nothing.
    image_check: Option<CheckRules>,
    /// Its container is frozen.
    paused: bool,
    /// The final status, once the task will not restart here.
    final_status: Option<TaskStatus>,
    /// The namespace is known and believed to be usable.
    attached: bool,
    /// It is being detached only to restart in a new namespace, so its restart policy keeps counting.
    renews_namespace: bool,
    /// Found dead after a restart: it waits a little for netd to say whether it is still wanted.
    awaits_netd: bool,
    /// Found amid a drain. It needs a new endpoint even if it is wanted again.
    found_draining: bool,
    /// The end of a process that was found dead, until the restart policy has judged it.
    unseen_end: Option<ProcessEnd>,
    lease: Option<Lease>,
    /// Why it is being stopped without a fault of its own.
    interruption: Option<String>,
    host_stops: bool,
    /// The last report, to suppress repeats and to resend it after a reconnection.
    last_report: Option<TaskStatus>,
}

impl Task {
    pub(crate) fn new(id: EndpointId) -> Self {
        Task {
            id,
            wanted: None,
            held_update: None,
            current: None,
            phase: Phase::Idle,
            attach_backoff: ATTACH_BACKOFF,
            policy: RestartPolicy::default(),
            restarts: 0,
            has_attempted: false,
            is_attempt_open: false,
            health: None,
            image_check: None,
            paused: false,
            final_status: None,
            attached: false,
            renews_namespace: false,
            awaits_netd: false,
            found_draining: false,
            unseen_end: None,
            lease: None,
            interruption: None,
            host_stops: false,
            last_report: None,
        }
    }

    /// When `TaskEvent::Tick` is due.
    pub(crate) fn next_timer(&self) -> Option<Duration> {
        let of_update = self.held_update.as_ref().and_then(|held| held.check_at);
        self.timer_of_phase().into_iter().chain(of_update).min()
    }

    fn timer_of_phase(&self) -> Option<Duration> {
        match self.phase {
            Phase::AttachPause { until } | Phase::Pause { until } | Phase::DetachPause { until } => Some(until),
            Phase::Ending { kill_at, .. } | Phase::Stopping { kill_at, .. } => Some(kill_at),
            Phase::AwaitingData { check_at } => check_at,
            Phase::Running {
                attach_at,
                ref checks,
                ref trial,
                ..
            } => {
                let all_checks = [checks.as_ref(), trial.as_ref().map(|trial| &trial.checks)];
                let probes_due = all_checks.into_iter().flatten().filter_map(Checks::due);
                probes_due.chain(attach_at).min()
            }
            Phase::Idle
            | Phase::CutOff
            | Phase::Attaching
            | Phase::Starting
            | Phase::Exiting { .. }
            | Phase::Draining
            | Phase::Detaching
            | Phase::Done => None,
        }
    }

    /// Whether no process runs or will start. Only requests to netd may remain.
    fn is_stopped(&self) -> bool {
        self.wanted.is_none() && matches!(self.phase, Phase::Idle | Phase::DetachPause { .. })
    }

    /// Whether it waits for a start or an exit status that nobody needs any more.
    pub(crate) fn is_wait_obsolete(&self) -> bool {
        if !matches!(self.phase, Phase::Starting | Phase::Exiting { .. }) {
            return false;
        }
        let (Some(current), Some(wanted)) = (&self.current, &self.wanted) else {
            return true;
        };
        // Unlike in `is_outdated`, an update in place is good enough: `on_started` will apply it.
        let is_still_wanted = current.is_same_task(wanted) || current.can_update_to(wanted);
        self.is_interrupted() || !is_still_wanted
    }

    /// Handles an event. Returns the actions to execute, in order.
    pub(crate) fn handle(&mut self, now: Duration, event: TaskEvent) -> Vec<TaskAction> {
        let mut out = Vec::new();
        self.report_exit_during_shutdown(now, &event, &mut out);
        match event {
            TaskEvent::Assigned(order) => self.accept_or_hold(now, *order, &mut out),
            TaskEvent::FilesChecked(order, result) => self.on_files_checked(now, *order, result, &mut out),
            TaskEvent::Unassigned => {
                self.wanted = None;
                self.held_update = None;
                self.reconcile(now, &mut out);
            }
            TaskEvent::HostStops => self.stop_with_host(now, &mut out),
            TaskEvent::Reconnected => self.on_reconnected(now, &mut out),
            TaskEvent::Paused(paused) => self.set_paused(paused, &mut out),
            TaskEvent::Lease { age } => self.on_lease_read(now, age, &mut out),
            TaskEvent::Interrupted(why) => self.interrupt(now, why, &mut out),
            TaskEvent::Tick => self.tick(now, &mut out),
            other => self.handle_result(now, other, &mut out),
        }
        out
    }

    fn on_assigned(&mut self, now: Duration, order: TaskOrder, out: &mut Vec<TaskAction>) {
        let mut policy_changed = false;
        if let Some(current) = &mut self.current
            && current.is_same_task(&order)
        {
            let old = &current.task.restart;
            let new = &order.task.restart;
            let is_exhausted = self.final_status.as_ref().is_some_and(|status| status.exhausted);
            // A new condition can revive any ended task. New limits matter only if the old ones were used up.
            policy_changed = old.condition != new.condition || (is_exhausted && old != new);
            // Changed lifecycle settings need no restart.
            current.clone_from(&order);
        }

        self.wanted = Some(order);
        self.update_in_place(now, out);
        match self.phase {
            // A new restart policy may allow another start.
            Phase::Done if policy_changed => self.start_over(now, out),
            _ => self.reconcile(now, out),
        }
    }

    /// Whether the current task must be replaced or removed to match the assignment.
    pub(crate) fn is_outdated(&self) -> bool {
        match (&self.current, &self.wanted) {
            (Some(current), Some(wanted)) => {
                // Only a running task can be updated in place.
                let is_running = matches!(self.phase, Phase::Running { .. });
                let fits = current.is_same_task(wanted) || (is_running && current.can_update_to(wanted));
                self.found_draining || !fits
            }
            (Some(_), None) => true,
            (None, _) => false,
        }
    }

    /// Takes the next step towards the assignment, if the task does not match it.
    fn reconcile(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        match self.phase {
            Phase::Idle if self.attached => self.detach(out),
            Phase::Idle => self.attach_or_forget(now, out),
            _ if !self.is_outdated() => {}
            Phase::Done => self.start_over(now, out),
            Phase::Running { pid, .. } => {
                self.phase = Phase::Draining;
                self.report_with_reason(
                    TaskState::Running,
                    task_messages::DRAINING,
                    Some(TaskReason::Draining),
                    Some(pid),
                    out,
                );
                let timeout_ms = self.current.as_ref().map_or(0, |order| order.task.drain_timeout_ms);
                out.push(TaskAction::Drain { timeout_ms });
            }
            // No request is in flight, so detach at once.
            Phase::AttachPause { .. } | Phase::Pause { .. } | Phase::CutOff | Phase::AwaitingData { .. } => {
                self.detach(out)
            }
            // These phases check again when their pending action completes.
            Phase::Attaching
            | Phase::Starting
            | Phase::Exiting { .. }
            | Phase::Ending { .. }
            | Phase::Draining
            | Phase::Stopping { .. }
            | Phase::Detaching
            | Phase::DetachPause { .. } => {}
        }
    }

    /// Leaves `Done`: starts the desired task, or forgets this one.
    fn start_over(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        self.final_status = None;
        self.current = None;
        self.policy = RestartPolicy::default();
        self.attach_or_forget(now, out);
    }

    /// Repeats the last report and the attach, which a restarted netd may have forgotten.
    fn on_reconnected(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        out.extend(self.last_report.clone().map(TaskAction::Report));

        // A task that was found dead has paused only to learn whether it is still wanted. netd has answered that.
        if std::mem::take(&mut self.awaits_netd)
            && let Phase::Pause { until } = &mut self.phase
        {
            *until = now;
            return self.tick(now, out);
        }

        if let Phase::Running { attach_at, .. } = &mut self.phase {
            *attach_at = None;
            self.attach(out);
        }
    }

    fn tick(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        self.recheck_held_update(now, out);
        match &mut self.phase {
            Phase::AttachPause { until } if *until <= now => self.attach_or_forget(now, out),
            Phase::Pause { until } if *until <= now => self.end_pause(now, out),
            Phase::DetachPause { until } if *until <= now => self.detach(out),
            Phase::AwaitingData { check_at: Some(at) } if *at <= now => self.check_data(out),
            Phase::Running {
                attach_at,
                checks,
                trial,
                ..
            } => {
                let trial_checks = trial.as_mut().map(|trial| &mut trial.checks);
                let all_checks = checks.iter_mut().chain(trial_checks);
                for checks in all_checks.filter(|checks| checks.due().is_some_and(|at| at <= now)) {
                    out.push(TaskAction::Probe {
                        number: checks.start_probe(),
                        health: Box::new(checks.rules().health.clone()),
                    });
                }
                if attach_at.is_some_and(|at| at <= now) {
                    *attach_at = None;
                    self.attach(out);
                }
            }
            Phase::Ending { kill_at, .. } | Phase::Stopping { kill_at, .. } if *kill_at <= now => {
                *kill_at = now + KILL_INTERVAL;
                out.push(TaskAction::Kill);
            }
            _ => {}
        }
    }

    /// Starts the task again. If it died while netd-run was away, the restart policy must judge that end first.
    fn end_pause(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        if let Some(end) = self.unseen_end.take() {
            self.awaits_netd = false;
            self.on_ended(now, TaskState::Failed, &end, Duration::ZERO, out);
        } else if self.attached {
            self.restart(now, out);
        } else {
            self.attach_or_forget(now, out);
        }
    }

    /// Starts an attached task again. One that configures its own network gets a new namespace, as under Docker:
    /// its script would fail on the devices and the kill switch of its last run.
    fn restart(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        if self.current.as_ref().is_some_and(TaskOrder::configures_network) {
            self.renews_namespace = true;
            self.detach(out);
        } else {
            self.start(now, out);
        }
    }

    /// Attaches if the task is wanted; otherwise forgets it.
    fn attach_or_forget(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        let Some(wanted) = self.wanted.clone() else {
            self.phase = Phase::Idle;
            out.push(TaskAction::Forget);
            return;
        };
        let earlier_attempts = wanted.task.details.earlier_attempts;
        if self.current.is_none() && earlier_attempts > 0 {
            self.policy = RestartPolicy::restore(now, earlier_attempts);
        }
        self.current = Some(wanted);
        if !self.may_start(now) {
            return self.await_lease(out);
        }

        self.phase = Phase::Attaching;
        self.open_attempt();
        self.report(TaskState::Preparing, "", None, out);
        if !self.attach(out) {
            self.attach_failed(now, &AttachFailure::local("the service has no network"), out);
        }
    }

    /// The settings of the task that is being attached, started or watched.
    pub(crate) fn current_run(&self) -> Option<&model::spec::RunSpec> {
        self.current.as_ref().map(|order| &*order.task.run)
    }

    /// Requests the endpoint. Returns `false` if there is no network to attach to.
    fn attach(&mut self, out: &mut Vec<TaskAction>) -> bool {
        let Some(order) = &self.current else {
            return false;
        };
        let Some((network, further)) = order.task.networks.split_first() else {
            return false;
        };
        out.push(TaskAction::Attach(EndpointCreate {
            network: network.clone(),
            netns: None,
            pid: None,
            service: Some(order.task.service.clone()),
            slot: Some(order.task.slot),
            further: further.to_vec(),
            weight: None,
            healthy: None,
            ephemeral: false,
            address: None,
            docker: !order.task.docker_networks.is_empty(),
        }));
        true
    }

    fn attach_failed(&mut self, now: Duration, failure: &AttachFailure, out: &mut Vec<TaskAction>) {
        let pause = self.attach_backoff.next_delay();
        self.phase = Phase::AttachPause { until: now + pause };
        let message = format!(
            "not attached: {}; next try in {} s",
            failure.message,
            pause.as_secs_f64()
        );
        self.report_with_reason(TaskState::Preparing, &message, failure.reason, None, out);
    }

    /// Counts a new attempt to run the task, unless one is still open. Each but the first is a restart.
    fn open_attempt(&mut self) {
        if self.is_attempt_open {
            return;
        }

        if self.has_attempted {
            self.restarts = self.restarts.saturating_add(1);
        }
        self.has_attempted = true;
        self.is_attempt_open = true;
        self.health = None;
    }

    /// Starts an attached task, or lets it wait for its lease or its data.
    fn start(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        if !self.may_start(now) {
            return self.await_lease(out);
        }
        if self.writes_data() || self.order_with_expected_files().is_some() {
            return self.check_data(out);
        }
        self.launch(out);
    }

    /// Starts the task, which has its lease and may use its data.
    fn launch(&mut self, out: &mut Vec<TaskAction>) {
        let Some(order) = self.current.clone() else {
            return;
        };

        self.open_attempt();
        self.phase = Phase::Starting;
        self.image_check = None;
        self.paused = false;
        self.report(TaskState::Starting, "", None, out);
        out.push(TaskAction::Start {
            order: Box::new(order),
            restarts: self.restarts,
        });
    }

    /// Sends the stop signal, and schedules SIGKILL for the end of the grace period.
    fn stop(&mut self, now: Duration, unhealthy: Option<HealthFailure>, out: &mut Vec<TaskAction>) {
        self.phase = Phase::Stopping {
            kill_at: now + self.stop_grace(),
            unhealthy,
        };
        out.push(TaskAction::Terminate);
    }

    /// The time between the stop signal and SIGKILL.
    pub(crate) fn stop_grace(&self) -> Duration {
        let grace = self.current.as_ref().map_or(0, |order| order.task.stop_grace_ms);
        Duration::from_millis(grace.min(model::limits::MAX_STOP_GRACE_MS))
    }

    fn detach(&mut self, out: &mut Vec<TaskAction>) {
        self.unseen_end = None;
        self.phase = Phase::Detaching;
        out.push(TaskAction::Detach);
    }

    /// Whether it is being detached only to restart in a new namespace.
    pub(crate) fn renews_namespace(&self) -> bool {
        self.renews_namespace
    }

    pub(crate) fn id(&self) -> &EndpointId {
        &self.id
    }
}
