//! The thread that requests a resync when a task reconfigures its namespace, or when a namespace is deleted.

use std::{
    io,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use kernel::fabric::TaskWatch;

use crate::wake::ResyncHandle;

/// Lets a script finish its commands, so that one pass sees them all.
const SETTLE_DELAY: Duration = Duration::from_millis(50);
/// A routing daemon in a task must not keep the reconciler busy.
const MIN_RESYNC_INTERVAL: Duration = Duration::from_secs(1);
/// A check visits each path, and every start of a container changes the mount table.
const MIN_PATH_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the thread. It ends at the first event after the reconciler's end.
pub(super) fn spawn(watch: &Arc<TaskWatch>, resync: ResyncHandle) -> io::Result<()> {
    let watch = Arc::downgrade(watch);
    std::thread::Builder::new().name("task-events".into()).spawn(move || {
        if let Err(e) = follow_events(&watch, &resync) {
            tracing::warn!("cannot watch the namespaces of tasks: {e}; the periodic check finds their changes");
        }
    })?;
    Ok(())
}

fn follow_events(watch: &Weak<TaskWatch>, resync: &ResyncHandle) -> io::Result<()> {
    let mut reconfiguration = Throttle::new(MIN_RESYNC_INTERVAL);
    let mut path_check = Throttle::new(MIN_PATH_CHECK_INTERVAL);
    while let Some(watch) = watch.upgrade() {
        let due_at = reconfiguration.due_at.into_iter().chain(path_check.due_at).min();
        let events = watch.wait(due_at.map(|at| at.saturating_duration_since(Instant::now())))?;

        let is_reconfigured = reconfiguration.poll(events.is_reconfigured);
        let has_lost_path = path_check.poll(events.mounts_changed) && watch.has_lost_path();
        if is_reconfigured || has_lost_path {
            tracing::debug!(is_reconfigured, has_lost_path, "the namespace of a task has changed");
            resync.request();
        }
    }
    Ok(())
}

/// Turns bursts of events into at most one action in each interval.
struct Throttle {
    interval: Duration,
    not_before: Instant,
    due_at: Option<Instant>,
}

impl Throttle {
    fn new(interval: Duration) -> Self {
        Throttle {
            interval,
            not_before: Instant::now(),
            due_at: None,
        }
    }

    /// Notes an event, if there was one. Returns whether the action is due now.
    fn poll(&mut self, has_event: bool) -> bool {
        let now = Instant::now();
        if has_event {
            self.due_at.get_or_insert(self.not_before.max(now + SETTLE_DELAY));
        }

        let is_due = self.due_at.take_if(|at| *at <= now).is_some();
        if is_due {
            self.not_before = now + self.interval;
        }
        is_due
    }
}
