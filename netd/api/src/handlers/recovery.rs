//! What a backup holds, and what the last restore has found.

use axum::extract::State;
use cluster::recovery::EPOCH;
use model::api::{BackupView, Convergence, RecoveryView, Restore};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
    },
};

pub(crate) async fn preview(Body(request): Body<Restore>) -> Result<Answer<BackupView>, Fail> {
    Ok(Answer(netd_lifecycle::preview_backup(&request).await?))
}

pub(crate) async fn show(State(d): State<ApiState>) -> Result<Answer<RecoveryView>, Fail> {
    Ok(Answer(cluster::recovery::view(&d.cluster()?.intent())))
}

/// Names the nodes that do not follow a restored log: they know a later restore, or would lose their encryption.
pub(crate) fn other_epochs(progress: &Convergence) -> impl Iterator<Item = String> {
    let reporting = progress.nodes.iter().filter(|node| node.living && node.applied > 0);
    let apart = reporting.filter(|node| node.applied / EPOCH != progress.revision / EPOCH);
    apart.map(|node| {
        format!(
            "{} keeps its view from before the restore; if this lasts, it must leave and join again",
            node.hostname
        )
    })
}
