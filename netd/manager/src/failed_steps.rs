//! The leader's periodic steps whose last try has failed, for `netctl status`.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use model::ApiError;
use netd_util::IgnorePoison;

/// A problem for each step. A step's name completes "the leader cannot".
#[derive(Default)]
pub(crate) struct FailedSteps(Mutex<BTreeMap<&'static str, String>>);

impl FailedSteps {
    /// Logs a failure once, however often it repeats.
    pub(crate) fn note(&self, step: &'static str, result: Result<(), ApiError>) {
        let Err(e) = result else {
            self.problems().remove(step);
            return;
        };
        let problem = model::hint::inline(&format!("the leader cannot {step}: {}", e.message), &e.hint);
        if self.problems().insert(step, problem.clone()).as_ref() != Some(&problem) {
            tracing::warn!("{problem}");
        }
    }

    pub(crate) fn problems(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        self.0.lock().ignore_poison()
    }
}
