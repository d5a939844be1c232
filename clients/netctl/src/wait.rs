//! Waits until a change has taken effect on every live node and in a service's tasks.
//!
//! netd answers a write as soon as it is committed, with its *revision*: its position in the cluster's
//! history. Nodes apply it later, so a command that was not given `--detach` then polls with
//! [`until_applied`], [`service_ready`], [`service_steady`] or [`rolled_out`]. A timeout ends only the
//! wait, not the change.

mod guards;
mod nodes;
mod poller;
mod service;
mod stale_nodes;

use std::{collections::BTreeSet, sync::Mutex};

use netd_util::IgnorePoison;

use crate::progress::Progress;

pub(crate) use guards::{until_enforced, until_service_guarded, warn_of_missing_guards};
pub(crate) use netd_deployments::waits::{
    Required, RolloutTarget, ServiceProgress, format_seconds, not_converged, service_progress,
};
pub(crate) use nodes::until_applied;
pub(crate) use poller::Poller;
pub(crate) use service::{rolled_out, service_ready, service_steady};
pub(crate) use stale_nodes::{stops_tasks, warn_of_stale_nodes};

/// Prints `note`, unless an earlier wait of this command has.
fn note_once(note: &str, progress: &mut Progress) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

    if PRINTED.lock().ignore_poison().insert(note.to_owned()) {
        progress.note(note);
    }
}

#[cfg(test)]
mod tests;
