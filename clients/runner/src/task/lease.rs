//! Runs a task with `stop_when_cut_off_ms` only while a leader has recently confirmed it.
//!
//! The confirmation is the task's *lease*. When a node is cut off, the leader starts the task elsewhere after the
//! lease and the stop grace period have passed. By then it must have ended here, so that it never runs twice.

use std::time::Duration;

use model::{api::TaskState, units::show_time};

use super::{Phase, Task, TaskAction};

const WAITING_MESSAGE: &str = "waiting for a leader to confirm the task, because of --stop-when-cut-off";

/// A leader's last confirmation. It may be older than this netd-run's clock, so it is kept as an age.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    read_at: Duration,
    age: Duration,
    /// netd no longer lists it. A running task may use up its time, but none starts.
    withdrawn: bool,
}

impl Task {
    pub(crate) fn needs_lease(&self) -> bool {
        let mut orders = self.current.iter().chain(&self.wanted);
        !matches!(self.phase, Phase::Done) && orders.any(|order| order.task.details.stop_when_cut_off_ms.is_some())
    }

    pub(crate) fn awaits_lease(&self) -> bool {
        matches!(self.phase, Phase::CutOff)
    }

    /// Updates the lease from netd's file, and starts or stops the task. `age` is `None` if the file lacks the task.
    pub(super) fn on_lease_read(&mut self, now: Duration, age: Option<Duration>, out: &mut Vec<TaskAction>) {
        self.lease = match age {
            Some(age) => Some(Lease {
                read_at: now,
                age,
                withdrawn: false,
            }),
            None => self.lease.map(|lease| Lease {
                withdrawn: true,
                ..lease
            }),
        };

        match self.phase {
            Phase::CutOff if self.may_start(now) => self.attach_or_forget(now, out),
            _ => self.enforce_lease(now, out),
        }
    }

    fn lease_ms(&self) -> Option<u64> {
        self.current.as_ref()?.task.details.stop_when_cut_off_ms
    }

    /// Time since the lease ended; `None` while it lasts, or if the task needs none.
    fn overdue(&self, now: Duration) -> Option<Duration> {
        let duration = Duration::from_millis(self.lease_ms()?);
        let age = match self.lease {
            Some(lease) => lease.age + now.saturating_sub(lease.read_at),
            None => Duration::MAX,
        };
        age.checked_sub(duration)
    }

    /// Whether the task has a valid lease, or needs none.
    pub(super) fn may_start(&self, now: Duration) -> bool {
        let is_listed = self.lease.is_some_and(|lease| !lease.withdrawn);
        self.lease_ms().is_none() || (is_listed && self.overdue(now).is_none())
    }

    pub(super) fn await_lease(&mut self, out: &mut Vec<TaskAction>) {
        self.phase = Phase::CutOff;
        if self.attached {
            // This action also releases a container that the previous netd-run may have started.
            out.push(TaskAction::SaveRecord {
                recent: self.policy.recent_restarts(),
                done: None,
            });
        }
        self.open_attempt();
        self.report(TaskState::Preparing, WAITING_MESSAGE, None, out);
    }

    /// Stops the task if its lease has ended. The grace period counts from that end, however late it is noticed,
    /// because the successor's wait does too.
    pub(super) fn enforce_lease(&mut self, now: Duration, out: &mut Vec<TaskAction>) {
        let Some((overdue, ms)) = self.overdue(now).zip(self.lease_ms()) else {
            return;
        };

        let why = format!("cut off: no word from a leader for {}", show_time(ms));
        match self.phase {
            Phase::Draining => self.stop(now, None, out),
            Phase::Starting => {
                self.interruption = Some(why);
                out.push(TaskAction::Kill);
            }
            _ => self.interrupt(now, why, out),
        }

        let deadline = now + self.stop_grace().saturating_sub(overdue);
        if let Phase::Stopping { kill_at, .. } = &mut self.phase {
            *kill_at = deadline.min(*kill_at);
        }
    }
}
