//! Checks how a service's tasks run before it enters the log, and pins its image.

use model::{ApiError, Name, ServiceSpec, api::TaskCheck};
use netd_lifecycle::ClusterMember;

use crate::answer::Fail;

#[derive(Clone, Copy, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CheckQuery {
    /// Whether to check the image and pin it to its digest. Default: true.
    resolve_image: Option<bool>,
}

/// For a `PUT`. If the service exists, the request is a repeat or a conflict, and no node is asked.
pub(crate) async fn before_create(
    c: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    had: Option<&ServiceSpec>,
    query: CheckQuery,
) -> Result<(), Fail> {
    let Some(had) = had else {
        return before_update(c, name, spec, &ServiceSpec::default(), query).await;
    };
    if let Some(pinned) = had.run().image.as_ref().filter(|image| pins(image, spec)) {
        spec.run_mut().image = Some(pinned.clone());
    }
    Ok(())
}

pub(crate) async fn before_update(
    c: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    had: &ServiceSpec,
    query: CheckQuery,
) -> Result<(), Fail> {
    let mut task = question(spec);
    if !spec.has_tasks() || task == TaskCheck::default() || (had.has_tasks() && task == question(had)) {
        return Ok(());
    }
    cluster::state::check_run(spec).map_err(ApiError::from)?;
    task.skip_image = query.resolve_image == Some(false);
    let image = c.manager()?.check_task(name, spec, task).await?;
    // A node may add a digest, but not name another image.
    if let Some(pinned) = image.filter(|image| pins(image, spec)) {
        spec.run_mut().image = Some(pinned);
    }
    Ok(())
}

fn question(spec: &ServiceSpec) -> TaskCheck {
    let mut task = TaskCheck {
        run: Box::new(spec.run().clone()),
        limits: spec.limits,
        ..TaskCheck::default()
    };
    if task.run.image.is_some() {
        task.command.clone_from(&spec.command);
        task.env
            .extend(spec.env.get("PATH").map(|path| ("PATH".to_owned(), path.clone())));
    }
    task
}

/// Whether `pinned` is the image of `spec` with a digest.
fn pins(pinned: &str, spec: &ServiceSpec) -> bool {
    let rest = spec.run().image.as_deref().and_then(|image| pinned.strip_prefix(image));
    rest.is_some_and(|rest| rest.starts_with('@') || rest.starts_with(":latest@"))
}
