//! Changes the replicas of a deployed service, ahead of its update.

use model::{
    Name,
    api::{ChangeAnswer, Scale},
};

use crate::{
    Run,
    commands::service::tasks_ended,
    context::{Context, WaitArgs},
    output::{Format, Output},
    progress::Progress,
    wait,
};

/// Returns when the surplus tasks are gone.
pub(super) async fn to(cx: &Context, args: &WaitArgs, name: &Name, replicas: u32) -> Run {
    let changed: ChangeAnswer = cx
        .client
        .post(&format!("/v1/services/{name}/scale"), &Scale { replicas })
        .await?;
    let progress = &mut Progress::new(Output::new(Format::Name));
    wait::everywhere(cx, args, changed.revision, progress).await?;
    tasks_ended(cx, name, args, progress).await
}
