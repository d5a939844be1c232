//! Records the polls of the watched tasks. It uses no lock, since the watchdog must read the records of a hung thread.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicI32, AtomicU64, Ordering},
        mpsc,
    },
    time::Duration,
};

use crate::watchdog::{judge::TaskKind, threads};

/// How often [`with_keepalive`] has its task polled.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Carries new activities to the monitor, which empties it at each check.
static REGISTRATIONS: OnceLock<mpsc::Sender<Weak<Activity>>> = OnceLock::new();

/// The record of one watched future. It is dropped with the future.
pub(crate) struct Activity {
    pub(crate) name: &'static str,
    pub(crate) kind: TaskKind,
    /// Rises at the start and at the end of each poll, so it is odd during a poll.
    transitions: AtomicU64,
    /// The thread of the latest poll.
    thread: AtomicI32,
}

impl Activity {
    pub(crate) fn transitions(&self) -> u64 {
        self.transitions.load(Ordering::Acquire)
    }

    /// The thread that is polling the future, if one is.
    pub(crate) fn polling_thread(&self) -> Option<i32> {
        (self.transitions() % 2 == 1).then(|| self.thread.load(Ordering::Relaxed))
    }
}

/// Returns the activities that begin from now on. Returns `None` at a second call.
pub(crate) fn subscribe() -> Option<mpsc::Receiver<Weak<Activity>>> {
    let (sender, receiver) = mpsc::channel();
    REGISTRATIONS.set(sender).ok().map(|()| receiver)
}

/// Runs a manager's control loop, which must be polled every few seconds.
///
/// Every `await` in the loop that can rightly take more than a second or two needs [`with_keepalive`]. Without it, the
/// wait counts as a hang, and ends the daemon.
pub fn watch_controller<F: Future>(name: &'static str, controller: F) -> impl Future<Output = F::Output> {
    record_polls(name, TaskKind::Controller, Box::pin(controller))
}

/// Runs a request's handler or another task that may wait for any time, but must not block its thread.
pub fn watch_task<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    record_polls(name, TaskKind::OnDemand, Box::pin(task))
}

async fn record_polls<F: Future>(name: &'static str, kind: TaskKind, mut future: Pin<Box<F>>) -> F::Output {
    let activity = Arc::new(Activity {
        name,
        kind,
        transitions: AtomicU64::new(0),
        thread: AtomicI32::new(0),
    });
    if let Some(registrations) = REGISTRATIONS.get() {
        // The monitor keeps the receiver until the process ends.
        let _ = registrations.send(Arc::downgrade(&activity));
    }

    poll_fn(|context| {
        activity.thread.store(threads::current_id(), Ordering::Relaxed);
        activity.transitions.fetch_add(1, Ordering::Release);
        let polled = future.as_mut().poll(context);
        activity.transitions.fetch_add(1, Ordering::Release);
        polled
    })
    .await
}

/// Awaits something that a controller may rightly wait long for: an event, the disk, or another node.
///
/// The task is polled every second meanwhile, which shows the watchdog that it could still run.
pub async fn with_keepalive<F: Future>(wait: F) -> F::Output {
    let mut wait = pin!(wait);
    loop {
        if let Ok(output) = tokio::time::timeout(KEEPALIVE_INTERVAL, wait.as_mut()).await {
            return output;
        }
    }
}
