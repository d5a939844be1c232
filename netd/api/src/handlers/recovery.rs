//! Handles the queries around restoring a cluster from a backup. `cluster::recovery` explains the steps.

use axum::extract::State;
use cluster::recovery::EPOCH;
use model::{
    api::{BackupView, Convergence, RecoveryView, Restore},
    problem::{Cause, Problem},
};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

/// Shows the age and content of a backup, without restoring it.
pub(crate) async fn preview(Body(request): Body<Restore>) -> Result<Answer<BackupView>, Fail> {
    Ok(Answer(netd_lifecycle::preview_backup(&request).await?))
}

/// Shows what the last restore has found on the surviving nodes.
pub(crate) async fn show(State(daemon): State<ApiState>) -> Result<Answer<RecoveryView>, Fail> {
    Ok(Answer(cluster::recovery::view(&daemon.cluster()?.intent())))
}

/// Returns a problem for each node that does not follow the restored log, because it knows a later restore or
/// would lose its encryption.
///
/// A restore starts a new epoch of revisions, so such a node reports a revision of another epoch.
pub(crate) fn diverged_nodes(progress: &Convergence) -> impl Iterator<Item = Problem> {
    let reporting = progress.nodes.iter().filter(|node| node.living && node.applied > 0);
    let diverged = reporting.filter(|node| node.applied / EPOCH != progress.revision / EPOCH);
    diverged.map(|node| {
        let message = format!("{} keeps its view from before the restore", node.hostname);
        Problem::new(message, "if this lasts, it must leave and join again").caused_by(Cause::Membership)
    })
}
