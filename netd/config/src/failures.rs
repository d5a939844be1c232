//! The failures of background work in this process, for `netctl status`. Such work has no caller to return them to.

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
const SHOWN: Duration = Duration::from_secs(300);
/// A write that takes longer has stalled.
const STALL: Duration = Duration::from_secs(10);
const MAX_SHOWN: usize = 16;

/// The length of `Register::writes`, for a reader that must not wait for the register's lock.
static RUNNING_WRITES: AtomicUsize = AtomicUsize::new(0);

struct Register {
    /// By the work that failed.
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

/// Records the result of some work, and logs a new failure. `work` completes the words "cannot ...".
pub fn note<T, E: Display>(work: &str, hint: &str, result: &Result<T, E>) {
    let mut register = register();
    let known = register.failures.remove(work);
    let Err(e) = result else { return };
    let text = model::hint::inline(&format!("cannot {work}: {e}"), hint);

    register
        .failures
        .insert(work.to_owned(), (Instant::now(), text.clone()));
    drop(register);
    if known.is_none_or(|(_, known)| known != text) {
        tracing::warn!("{text}");
    }
}

pub fn current() -> Vec<String> {
    let failures = &mut register().failures;
    failures.retain(|_, (at, _)| at.elapsed() < SHOWN);
    failures
        .values()
        .take(MAX_SHOWN)
        .map(|(_, text)| text.clone())
        .collect()
}

/// Forgets the failures of a membership that has ended.
pub fn clear() {
    register().failures.clear();
}

/// Runs a write to the state folder, so that [`is_writing`] and [`has_stalled_write`] see it.
pub fn watch_write<T>(write: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    register().writes.push(start);

    RUNNING_WRITES.fetch_add(1, Ordering::Relaxed);
    let result = write();
    RUNNING_WRITES.fetch_sub(1, Ordering::Relaxed);

    let writes = &mut register().writes;
    if let Some(at) = writes.iter().position(|other| *other == start) {
        writes.swap_remove(at);
    }
    result
}

/// Whether a write to the state folder is under way. It takes no lock.
pub fn is_writing() -> bool {
    RUNNING_WRITES.load(Ordering::Relaxed) > 0
}

pub fn has_stalled_write() -> bool {
    register().writes.iter().any(|start| start.elapsed() > STALL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_shown_until_its_own_work_succeeds() {
        let is_shown = || current().iter().any(|line| line.starts_with("cannot sweep: busy"));
        note("sweep", "df -h", &Err::<(), _>("busy"));
        note("other work", "df -h", &Ok::<_, &str>(()));
        assert!(is_shown());
        note("sweep", "df -h", &Ok::<_, &str>(()));
        assert!(!is_shown());
    }
}
