//! Decides from periodic samples whether a manager is stalled, and whether its daemon must exit. It does no I/O.

use std::time::Duration;

/// A task without progress for this long costs the manager its lead. An election and a client's retry must fit into the
/// rest of the 15 s after which another manager accepts changes.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(7);
/// A stalled daemon exits once all its threads have been asleep for this long.
const ASLEEP_LIMIT: Duration = Duration::from_secs(3);
/// A stalled daemon exits after this long even if a thread is busy, since that may be an endless loop.
const BUSY_LIMIT: Duration = Duration::from_secs(120);
/// The most time that one sample counts for. If the watchdog did not run either, the whole process was stopped,
/// suspended or starved, and that is no evidence of a hang.
const MAX_STEP: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskKind {
    /// Is polled regularly. Only managers have such tasks.
    Controller,
    /// Is polled when it has work.
    OnDemand,
}

/// What a task has done since the previous sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TaskState {
    /// A poll has begun or ended.
    Progressed,
    NotPolled,
    /// It is still in the same poll, and its thread wants the CPU.
    Computing,
    /// It is still in the same poll, and its thread waits.
    Blocked,
}

/// The time that a sample counts for, if the previous one was taken `elapsed` ago.
pub(crate) fn counted_time(elapsed: Duration) -> Duration {
    elapsed.min(MAX_STEP)
}

/// Whether a sample counts against a task. Any other sample restarts the task's count.
///
/// `is_backlogged` means that the runtime has run other tasks without a pause since the previous sample.
pub(crate) fn lacks_progress(kind: TaskKind, state: TaskState, is_backlogged: bool) -> bool {
    match (kind, state) {
        (_, TaskState::Progressed) => false,
        (_, TaskState::Blocked) => true,
        // One long computation leaves a thread for the others. If they starve, the controllers show that.
        (TaskKind::OnDemand, TaskState::NotPolled | TaskState::Computing) => false,
        (TaskKind::Controller, TaskState::Computing) => true,
        // On an overloaded manager, the controller is only waiting for its turn.
        (TaskKind::Controller, TaskState::NotPolled) => !is_backlogged,
    }
}

/// What the process does while a task is stalled. The task may be waiting for a lock that a working thread holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProcessState {
    /// A write to the state directory is under way. A restarted daemon would wait for the same disk.
    Writing,
    /// A thread computes, or is in an uninterruptible call of the kernel.
    Busy,
    Asleep,
}

/// One uninterrupted stall of a manager.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    asleep: Duration,
    busy: Duration,
}

impl Stall {
    pub(crate) fn record(&mut self, step: Duration, process: ProcessState) {
        match process {
            // A series of slow writes has short gaps, which must not add up.
            ProcessState::Writing => *self = Stall::default(),
            ProcessState::Busy => self.busy += step,
            ProcessState::Asleep => self.asleep += step,
        }
    }

    pub(crate) fn requires_exit(&self) -> bool {
        self.asleep >= ASLEEP_LIMIT || self.busy >= BUSY_LIMIT
    }
}

#[cfg(test)]
mod tests {
    use super::{ProcessState::*, TaskKind::*, TaskState::*, *};

    #[test]
    fn waiting_for_work_or_for_a_turn_is_no_lack_of_progress() {
        // The verdicts on a runtime with spare time, and on a backlogged one.
        for (kind, state, expected) in [
            (Controller, Progressed, [false, false]),
            (Controller, NotPolled, [true, false]),
            (Controller, Computing, [true, true]),
            (Controller, Blocked, [true, true]),
            (OnDemand, Progressed, [false, false]),
            (OnDemand, NotPolled, [false, false]),
            (OnDemand, Computing, [false, false]),
            (OnDemand, Blocked, [true, true]),
        ] {
            let verdicts = [false, true].map(|is_backlogged| lacks_progress(kind, state, is_backlogged));
            assert_eq!(verdicts, expected, "{kind:?} {state:?}");
        }
    }

    #[test]
    fn a_suspended_process_is_not_stalled() {
        assert!(counted_time(Duration::from_secs(3600)) < STALL_LIMIT);
    }

    #[test]
    fn the_exit_waits_for_disks_and_computations() {
        // Each pattern repeats for an hour, with one sample a second.
        for (pattern, exit_after) in [
            (&[Asleep][..], Some(3)),
            (&[Busy, Asleep], Some(6)),
            (&[Busy], Some(120)),
            (&[Writing], None),
            (&[Writing, Writing, Asleep], None),
        ] {
            let mut stall = Stall::default();
            let exit = (1..=3600).zip(pattern.iter().cycle()).find_map(|(second, process)| {
                stall.record(Duration::from_secs(1), *process);
                stall.requires_exit().then_some(second)
            });
            assert_eq!(exit, exit_after, "{pattern:?}");
        }
    }
}
