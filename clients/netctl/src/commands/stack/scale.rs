//! Scales a service ahead of its update in `stack deploy`: to stop it for `pre_start`, or to revive ended
//! tasks.

use model::{
    Name,
    api::{ChangeAnswer, Scale},
};

use crate::{
    CommandResult,
    commands::service::wait_for_tasks_to_end,
    context::{Context, WaitArgs},
    output::{Format, Output},
    progress::Progress,
    wait,
};

/// Sets the number of replicas, and waits until any surplus tasks have ended.
///
/// With a `deployment_id`, the leader records the former number for `stack rollback`.
pub(super) async fn set_replicas(
    cx: &Context,
    args: &WaitArgs,
    name: &Name,
    replicas: u32,
    deployment_id: Option<u64>,
) -> CommandResult {
    let query = deployment_id.map(|id| format!("?deployment={id}")).unwrap_or_default();
    let changed: ChangeAnswer = cx
        .client
        .post(&format!("/v1/services/{name}/scale{query}"), &Scale { replicas })
        .await?;

    // This format shows no progress. Several services wait at once, and their lines would overwrite each
    // other.
    let progress = &mut Progress::new(Output::new(Format::Name));
    wait::until_applied(cx, args, changed.revision, progress).await?;
    wait_for_tasks_to_end(cx, name, args, progress).await
}
