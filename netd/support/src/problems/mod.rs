//! The register of this program's current problems. netd and netd-run have one each.
//!
//! Background work has no caller to return an error to, so it reports here, and `netctl status` shows what is
//! [`current`]. The register logs a problem when it appears or changes, and not while it merely repeats.
//!
//! - Work that is repeated until it succeeds owns a [`Reporter`]. Its problems last until it clears them or ends.
//! - Work that may never be tried again calls [`record_result`]. Its failure expires.
//!
//! A problem that can be read from the program's state at any time needs no entry. docs/design/api.md lists the ways to
//! report one.
//!
//! netd-run sends its register to netd, and each netd sends its problems to the leader. The problems of a pass of the
//! reconciler stay with that pass's result, because a report must have them together with the revision that they hold
//! back.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use model::problem::{Cause, Problem};
use netd_util::IgnorePoison;

/// How long a failure is shown if nothing tries its work again.
const FAILURE_LIFETIME: Duration = Duration::from_secs(300);
/// The most problems of one reporter that are listed. A full disk can fail a write for each of a thousand tasks.
const MAX_PER_REPORTER: usize = 16;

struct Entry {
    problem: Problem,
    expires_at: Option<Instant>,
}

/// The entries by the id of their reporter, and then by their key.
type Register = BTreeMap<u64, BTreeMap<String, Entry>>;

fn register() -> MutexGuard<'static, Register> {
    static REGISTER: Mutex<Register> = Mutex::new(BTreeMap::new());
    REGISTER.lock().ignore_poison()
}

/// The reporter behind [`record_result`].
static FAILED_WORK: Reporter = Reporter {
    id: 0,
    cause: Cause::Other,
};

/// The owner of some problems in the register. Dropping it withdraws them.
#[derive(Debug)]
pub struct Reporter {
    id: u64,
    cause: Cause,
}

impl Reporter {
    /// Creates a reporter whose problems have `cause`, unless they name their own.
    pub fn new(cause: Cause) -> Reporter {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        Reporter {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            cause,
        }
    }

    /// Sets or clears the problem of a reporter that has only one.
    pub fn set(&self, problem: Option<Problem>) {
        self.set_for("", problem);
    }

    /// Sets or clears one of several problems. `key` tells them apart, for example by the name of a step or a task.
    pub fn set_for(&self, key: &str, problem: Option<Problem>) {
        self.replace(key, problem, None);
    }

    /// Like [`Self::set_for`], for a problem that nothing may ever clear. It expires after five minutes.
    pub fn set_expiring(&self, key: &str, problem: Option<Problem>) {
        self.replace(key, problem, Some(Instant::now() + FAILURE_LIFETIME));
    }

    /// Returns the problem that was passed to [`Self::set`].
    pub fn get(&self) -> Option<Problem> {
        self.get_for("")
    }

    /// Returns the problem that has this key.
    pub fn get_for(&self, key: &str) -> Option<Problem> {
        let register = register();
        let entry = register.get(&self.id)?.get(key)?;
        entry.is_current(Instant::now()).then(|| entry.problem.clone())
    }

    /// Withdraws all problems of this reporter.
    pub fn clear(&self) {
        register().remove(&self.id);
    }

    fn replace(&self, key: &str, problem: Option<Problem>, expires_at: Option<Instant>) {
        let Some(problem) = problem.map(|problem| problem.or_caused_by(self.cause)) else {
            if let Some(entries) = register().get_mut(&self.id) {
                entries.remove(key);
            }
            return;
        };

        let entry = Entry {
            problem: problem.clone(),
            expires_at,
        };
        let previous = register().entry(self.id).or_default().insert(key.to_owned(), entry);

        // The register is unlocked by now, since a write to the log can block.
        if previous.is_none_or(|previous| previous.problem != problem) {
            tracing::warn!("{problem}");
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Entry {
    fn is_current(&self, now: Instant) -> bool {
        self.expires_at.is_none_or(|expires_at| now < expires_at)
    }
}

/// Records the result of some work. A failure is shown until the same work succeeds, but for five minutes at most.
///
/// `work` identifies the work, and completes the words "cannot ...". `hint` may be empty.
pub fn record_result<T, E: Display>(cause: Cause, work: &str, hint: &str, result: &Result<T, E>) {
    let failure = result.as_ref().err();
    record_failure(
        work,
        failure.map(|e| Problem::new(e.to_string(), hint).caused_by(cause)),
    );
}

/// Like [`record_result`], for an error that has its own remedies. `None` is a success.
pub fn record_failure(work: &str, failure: Option<Problem>) {
    let problem = failure.map(|failure| failure.context(format_args!("cannot {work}")));
    FAILED_WORK.set_expiring(work, problem);
}

/// Forgets the failures of [`record_result`], for when the node has left its cluster.
pub fn forget_failures() {
    FAILED_WORK.clear();
}

/// Returns the program's problems.
pub fn current() -> Vec<Problem> {
    current_at(Instant::now())
}

fn current_at(now: Instant) -> Vec<Problem> {
    let mut problems = Vec::new();
    for entries in register().values_mut() {
        entries.retain(|_, entry| entry.is_current(now));
        problems.extend(
            entries
                .values()
                .take(MAX_PER_REPORTER)
                .map(|entry| entry.problem.clone()),
        );
    }
    problems
}
