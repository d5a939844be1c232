//! A process-wide record of failed background work and of running disk writes.
//!
//! Background work has no caller to return an error to. It passes each result to [`record_result`], and `netctl status`
//! shows the [`current`] failures. Writes run inside [`watch_write`], so that a stalled disk can be detected.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use netd_util::IgnorePoison;

/// A failure is shown until its work succeeds, or for so long if nothing tries again.
const FAILURE_TTL: Duration = Duration::from_secs(300);
/// A write that takes longer has stalled.
const STALL_THRESHOLD: Duration = Duration::from_secs(10);
const MAX_SHOWN: usize = 16;

/// The length of `Register::writes`, for a reader that must not wait for the register's lock.
static RUNNING_WRITES: AtomicUsize = AtomicUsize::new(0);

struct Register {
    /// The time and the message of the latest failure, by the description of the work.
    failures: BTreeMap<String, (Instant, String)>,
    /// The starts of the running writes.
    writes: Vec<Instant>,
}

fn register() -> MutexGuard<'static, Register> {
    static REGISTER: Mutex<Register> = Mutex::new(Register {
        failures: BTreeMap::new(),
        writes: Vec::new(),
    });
    REGISTER.lock().ignore_poison()
}

/// Records the result of some work. A success clears its failure, and a failure is logged unless it repeats.
///
/// `work` identifies the work, and completes the words "cannot ...".
pub fn record_result<T, E: Display>(work: &str, hint: &str, result: &Result<T, E>) {
    let mut register = register();
    let previous = register.failures.remove(work);
    let Err(e) = result else { return };
    let text = model::hint::inline(&format!("cannot {work}: {e}"), hint);

    register
        .failures
        .insert(work.to_owned(), (Instant::now(), text.clone()));
    drop(register);

    if previous.is_none_or(|(_, previous)| previous != text) {
        tracing::warn!("{text}");
    }
}

/// Returns the messages of the recent failures, and forgets the expired ones.
pub fn current() -> Vec<String> {
    let failures = &mut register().failures;
    failures.retain(|_, (failed_at, _)| failed_at.elapsed() < FAILURE_TTL);
    failures
        .values()
        .take(MAX_SHOWN)
        .map(|(_, text)| text.clone())
        .collect()
}

/// Forgets all failures, for when the node has left its cluster.
pub fn clear() {
    register().failures.clear();
}

/// Runs a write to the state directory, so that [`is_writing`] and [`has_stalled_write`] see it.
pub fn watch_write<T>(write: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    register().writes.push(start);

    RUNNING_WRITES.fetch_add(1, Ordering::Relaxed);
    let result = write();
    RUNNING_WRITES.fetch_sub(1, Ordering::Relaxed);

    let writes = &mut register().writes;
    if let Some(index) = writes.iter().position(|other| *other == start) {
        writes.swap_remove(index);
    }
    result
}

/// Whether a write to the state directory is under way. It takes no lock.
pub fn is_writing() -> bool {
    RUNNING_WRITES.load(Ordering::Relaxed) > 0
}

/// Whether a running write has taken so long that the disk seems stalled.
pub fn has_stalled_write() -> bool {
    register().writes.iter().any(|start| start.elapsed() > STALL_THRESHOLD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_shown_until_its_own_work_succeeds() {
        let is_shown = || current().iter().any(|line| line.starts_with("cannot sweep: busy"));
        record_result("sweep", "df -h", &Err::<(), _>("busy"));
        record_result("other work", "df -h", &Ok::<_, &str>(()));
        assert!(is_shown());
        record_result("sweep", "df -h", &Ok::<_, &str>(()));
        assert!(!is_shown());
    }
}
