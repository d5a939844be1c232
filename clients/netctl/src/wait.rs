//! Waits until a change has taken effect on every live node and in a service's tasks.
//!
//! netd answers a write as soon as it is committed, with its *revision*: its position in the cluster's
//! history. Nodes apply it later, so a command that was not given `--detach` then polls with
//! [`until_applied`], [`service_ready`], [`service_steady`] or [`rolled_out`]. A timeout ends only the
//! wait, not the change.

mod dead_nodes;
mod guards;
mod job;
mod nodes;
mod observation;
mod poller;
mod readiness;
mod rollout;
mod service;
mod stale_nodes;
mod stranded_tasks;

use std::{collections::BTreeSet, sync::Mutex, time::Duration};

use model::{ApiError, Code};
use netd_util::IgnorePoison;

use crate::progress::Progress;

pub(crate) use dead_nodes::{Required, awaited_nodes, check_tasks_ended, describe_awaited};
pub(crate) use guards::{until_enforced, until_service_guarded, warn_of_missing_guards};
pub(crate) use nodes::until_applied;
pub(crate) use observation::{judge_service, read_service_and_tasks};
pub(crate) use poller::Poller;
pub(crate) use readiness::{ServiceProgress, service_progress};
pub(crate) use rollout::{RolloutTarget, rolled_out, rollout_progress};
pub(crate) use service::{service_ready, service_steady};
pub(crate) use stale_nodes::{stops_tasks, warn_of_stale_nodes};
pub(crate) use stranded_tasks::{find_stale_host, until_service_can_stop};

/// Prints `note`, unless an earlier wait of this command has.
fn note_once(note: &str, progress: &mut Progress) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    if PRINTED.lock().ignore_poison().insert(note.to_owned()) {
        progress.note(note);
    }
}

/// Builds the error for a change that netd has accepted, but that has not taken effect.
pub(crate) fn not_converged(message: String, hint: &str) -> ApiError {
    ApiError::new(Code::NotConverged, message, hint)
}

/// Formats a duration as `60 s` or `1.5 s`.
fn format_seconds(duration: Duration) -> String {
    format!("{} s", duration.as_secs_f64())
}

#[cfg(test)]
mod tests;
