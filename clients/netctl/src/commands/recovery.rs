//! Shows what a backup holds, and what a restore has lost.
//!
//! After a restore, the *survivors*, the nodes of the former cluster that still run, reconnect to the new
//! manager. [`RecoveryView`] lists the changes that are newer than the backup (`lost`), and the nodes that
//! have not reconnected (`unmet`).

use std::time::Duration;

use indicatif::HumanDuration;
use model::api::{BackupView, NodeHealth, NodeView, RecoveryView};
use netd_util::clock::unix_ms;

use crate::{context::Context, output::stderr, progress::Progress, timestamps::rfc3339, wait::Poller};

/// A restore raises the revision to at least this value, so a cluster below it was never restored.
pub(super) const FIRST_REVISION: u64 = 1 << 40;
const PATH: &str = "/v1/cluster/recovery";
/// `netctl status` names the lost changes for so long.
const LOSS_NOTICE_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// How long to wait for reconnected nodes to become ready. One may have died since it reconnected.
const READINESS_TIMEOUT: Duration = Duration::from_secs(20);

fn age(at_ms: u64) -> Duration {
    Duration::from_millis(unix_ms().saturating_sub(at_ms))
}

/// Formats the output of `cluster restore --dry-run`.
pub(super) fn describe_backup(backup: &BackupView) -> String {
    fn list(names: &[impl ToString]) -> String {
        match names {
            [] => "none".to_owned(),
            _ => Vec::from_iter(names.iter().map(ToString::to_string)).join(", "),
        }
    }

    let time = |at_ms| match at_ms {
        0 => "unknown".to_owned(),
        _ => format!("{}, {} ago", rfc3339(at_ms), HumanDuration(age(at_ms))),
    };

    let rows = [
        (
            "cluster",
            format!(
                "{}, revision {}, netd {}",
                backup.cluster, backup.revision, backup.version
            ),
        ),
        ("made", time(backup.made_ms.unwrap_or(0))),
        ("last change", time(backup.changed_ms)),
        ("encryption", if backup.encryption { "on" } else { "off" }.to_owned()),
        ("managers", list(&backup.managers)),
        ("workers", list(&backup.workers)),
        ("networks", list(&backup.networks)),
        ("services", list(&backup.services)),
        ("secrets", list(&backup.secrets)),
        ("configs", list(&backup.configs)),
    ];
    String::from_iter(rows.map(|(what, value)| format!("{what:<13}{value}\n"))) + "nothing was changed"
}

/// Waits for the survivors, then warns of lost changes and of missing nodes.
///
/// The restore has succeeded, so no failure here is an error.
pub(super) async fn await_survivors(cx: &Context, timeout: Duration, progress: &mut Progress) {
    let mut poller = Poller::new(timeout);
    while let Ok(view) = cx.client.get::<RecoveryView>(PATH).await {
        let is_complete = !view.waits && are_survivors_ready(cx, &view, poller.waited()).await;
        if is_complete || !poller.wait().await {
            warn_of_losses(&view, progress);
            return;
        }

        if !view.unmet.is_empty() {
            progress.set_status(&format!("waiting for {}", view.unmet.join(", ")));
        }
    }
}

fn warn_of_losses(view: &RecoveryView, progress: &Progress) {
    for line in &view.lost {
        progress.note(&format!("warning: {line}"));
    }
    if !view.unmet.is_empty() {
        progress.note(&format!(
            "warning: no word yet from {}; their tasks move after the grace",
            view.unmet.join(", ")
        ));
    }
}

/// Whether all reconnected nodes are ready, or [`READINESS_TIMEOUT`] has passed.
///
/// A node gossips with the new manager, and so appears ready, only once it has taken the restored state.
async fn are_survivors_ready(cx: &Context, view: &RecoveryView, waited: Duration) -> bool {
    let nodes: Vec<NodeView> = cx.client.get("/v1/nodes").await.unwrap_or_default();
    let is_restore_recorded = view.at_ms > 0;
    if !is_restore_recorded || waited > READINESS_TIMEOUT {
        return true;
    }

    let mut reconnected = nodes.iter().filter(|node| !view.unmet.contains(&node.hostname));
    reconnected.all(|node| node.health == NodeHealth::Ready)
}

/// Reminds the user of what a recent restore has lost. Prints nothing if netd cannot tell.
pub(super) async fn print_recent_losses(cx: &Context) {
    let view: RecoveryView = cx.client.get(PATH).await.unwrap_or_default();
    if !view.lost.is_empty() && age(view.at_ms) < LOSS_NOTICE_PERIOD {
        stderr(&format!(
            "the cluster was restored {} ago:\n  {}\n",
            HumanDuration(age(view.at_ms)),
            view.lost.join("\n  ")
        ));
    }
}
