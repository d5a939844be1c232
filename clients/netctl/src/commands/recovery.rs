//! Shows what a backup holds, and what a restore has lost.

use std::time::Duration;

use indicatif::HumanDuration;
use model::api::{BackupView, NodeHealth, NodeView, RecoveryView};
use netd_util::clock::unix_ms;

use crate::{context::Context, output::stderr, progress::Progress, timestamps::rfc3339, wait::Poller};

/// A cluster below this revision was never restored.
pub(super) const FIRST_REVISION: u64 = 1 << 40;
const PATH: &str = "/v1/cluster/recovery";
/// `netctl status` names the lost changes for so long.
const SHOWN: Duration = Duration::from_secs(24 * 3600);

fn age(at_ms: u64) -> Duration {
    Duration::from_millis(unix_ms().saturating_sub(at_ms))
}

pub(super) fn describe(backup: &BackupView) -> String {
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

/// The restore has succeeded, so no failure here is an error. An older netd lacks the route.
pub(super) async fn await_survivors(cx: &Context, timeout: Duration, progress: &mut Progress) {
    let mut poller = Poller::new(timeout);
    while let Ok(view) = cx.client.get::<RecoveryView>(PATH).await {
        if (!view.waits && are_ready(cx, &view, poller.waited()).await) || !poller.wait().await {
            view.lost
                .iter()
                .for_each(|line| progress.note(&format!("warning: {line}")));
            if !view.unmet.is_empty() {
                progress.note(&format!(
                    "warning: no word yet from {}; their tasks move after the grace",
                    view.unmet.join(", ")
                ));
            }
            return;
        }
        if !view.unmet.is_empty() {
            progress.say(&format!("waiting for {}", view.unmet.join(", ")));
        }
    }
}

/// A node gossips with the new manager only once it has taken the restored intent. One may also have died since.
async fn are_ready(cx: &Context, view: &RecoveryView, waited: Duration) -> bool {
    let nodes: Vec<NodeView> = cx.client.get("/v1/nodes").await.unwrap_or_default();
    let mut met = nodes
        .iter()
        .filter(|node| view.at_ms > 0 && !view.unmet.contains(&node.hostname));
    waited > Duration::from_secs(20) || met.all(|node| node.health == NodeHealth::Ready)
}

pub(super) async fn name_recent_losses(cx: &Context) {
    let view: RecoveryView = cx.client.get(PATH).await.unwrap_or_default();
    if !view.lost.is_empty() && age(view.at_ms) < SHOWN {
        stderr(&format!(
            "the cluster was restored {} ago:\n  {}\n",
            HumanDuration(age(view.at_ms)),
            view.lost.join("\n  ")
        ));
    }
}
