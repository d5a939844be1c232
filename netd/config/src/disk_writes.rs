//! Tracks the running writes to the state directory, so that a stalled disk can be detected.

use std::{
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use netd_util::IgnorePoison;

/// A write that takes longer has stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);

/// The length of [`starts_of_writes`], for a reader that must not wait for its lock.
static RUNNING_WRITES: AtomicUsize = AtomicUsize::new(0);

fn starts_of_writes() -> MutexGuard<'static, Vec<Instant>> {
    static STARTS: Mutex<Vec<Instant>> = Mutex::new(Vec::new());
    STARTS.lock().ignore_poison()
}

/// Runs a write to the state directory, so that [`is_writing`] and [`has_stalled_write`] see it.
pub fn watch_write<T>(write: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    starts_of_writes().push(start);

    RUNNING_WRITES.fetch_add(1, Ordering::Relaxed);
    let result = write();
    RUNNING_WRITES.fetch_sub(1, Ordering::Relaxed);

    let mut starts = starts_of_writes();
    if let Some(index) = starts.iter().position(|other| *other == start) {
        starts.swap_remove(index);
    }
    result
}

/// Whether a write to the state directory is under way. It takes no lock.
pub fn is_writing() -> bool {
    RUNNING_WRITES.load(Ordering::Relaxed) > 0
}

/// Whether a running write has taken so long that the disk seems stalled.
pub fn has_stalled_write() -> bool {
    starts_of_writes().iter().any(|start| start.elapsed() > STALL_THRESHOLD)
}
