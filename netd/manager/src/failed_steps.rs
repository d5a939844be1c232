//! Remembers which steps of the leader's node monitor failed on their last attempt, so that `netctl status` shows them.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

use model::ApiError;
use netd_util::IgnorePoison;

/// The error message of each failing step. A step's name, such as "advance encryption", completes the sentence
/// "the leader cannot ...".
#[derive(Default)]
pub(crate) struct FailedSteps(Mutex<BTreeMap<&'static str, String>>);

impl FailedSteps {
    /// Records the result of a step. A success clears its problem. A failure is logged once, however often it repeats.
    pub(crate) fn note(&self, step: &'static str, result: Result<(), ApiError>) {
        let Err(e) = result else {
            self.problems().remove(step);
            return;
        };

        let problem = model::hint::inline(&format!("the leader cannot {step}: {}", e.message), &e.hint);
        let previous = self.problems().insert(step, problem.clone());
        if previous.as_ref() != Some(&problem) {
            tracing::warn!("{problem}");
        }
    }

    pub(crate) fn problems(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        self.0.lock().ignore_poison()
    }
}
