//! Checks how a service's tasks run before it enters the log, and pins its image.

use cluster::{
    state::{check_host_access, check_run, extended_syntax},
    upgrade,
};
use model::{ApiError, Intent, Name, Release, ServiceSpec, api::TaskCheck, pushed_image};
use netd_lifecycle::ClusterMember;
use netd_manager::without_binds;

#[derive(Clone, Copy, Default, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckQuery {
    /// Whether to check the image and pin it to its digest. Default: true.
    resolve_image: Option<bool>,
    /// Whether to refuse a container's relative mount path, and a bind source that no eligible node has. Default: true.
    check_mounts: Option<bool>,
}

impl CheckQuery {
    /// Whether a request of netctl 0.2 or 0.3 comes from `stack deploy`, which always sends `resolve_image`.
    /// `service update` sends it only with `--no-resolve-image`.
    pub fn is_of_older_deployment(self, release: Release) -> bool {
        release < Release(0, 4) && self.resolve_image.is_some()
    }
}

/// For a `PUT`. If the service exists, the request is a repeat or a conflict, and no node is asked.
pub async fn before_create(
    c: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    had: Option<&ServiceSpec>,
    query: CheckQuery,
) -> Result<(), ApiError> {
    let Some(had) = had else {
        return before_update(c, name, spec, &ServiceSpec::default(), query).await;
    };
    if let Some(pinned) = had.run().image.as_ref().filter(|image| pins(image, spec)) {
        spec.run_mut().image = Some(pinned.clone());
    }
    if spec.run().image == had.run().image && spec.fields.platforms.is_empty() {
        spec.fields.platforms.clone_from(&had.fields.platforms);
    }
    Ok(())
}

pub async fn before_update(
    c: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    had: &ServiceSpec,
    query: CheckQuery,
) -> Result<(), ApiError> {
    if let Some(image) = spec
        .run()
        .image
        .as_ref()
        .filter(|image| image.starts_with(model::pushed_image::PREFIX))
    {
        check_name(&c.intent(), image)?;
    }
    host_access(c, name, spec)?;
    let mut task = question(spec);
    if !spec.has_tasks() || task == TaskCheck::default() || (had.has_tasks() && task == question(had)) {
        return Ok(());
    }
    if query.check_mounts == Some(false) {
        check_run(&extended_syntax::reduced(spec)).map_err(ApiError::from)?;
        task = without_binds(&task);
    } else {
        check_run(&extended_syntax::without_templates(spec)).map_err(ApiError::from)?;
    }
    let m = c.manager()?;
    task.skip_image = query.resolve_image == Some(false);
    let wants_platforms = !task.skip_image && spec.run().image != had.run().image;
    task.wants_platforms = wants_platforms;
    let resolved = m.check_task(name, spec, task).await?;
    // A node may add a digest, but not name another image.
    if let Some(pinned) = resolved.pinned.filter(|image| pins(image, spec)) {
        spec.run_mut().image = Some(pinned);
    }
    // The former image's platforms say nothing about this one.
    let stale = spec.run().image != had.run().image
        && spec.fields.platforms == had.fields.platforms
        && model::pushed_image::of_spec(spec).is_none();
    if wants_platforms && (stale || !resolved.platforms.is_empty()) {
        spec.fields.platforms = resolved.platforms;
    }
    Ok(())
}

/// Checks devices and privileges, unless the service has the same already.
pub fn host_access(c: &ClusterMember, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let (m, access) = (c.manager()?, &spec.fields.host_access);
    let intent = m.store.intent().borrow().clone();
    if access.is_empty()
        || intent
            .services
            .get(name)
            .is_some_and(|had| had.spec.fields.host_access == *access)
    {
        return Ok(());
    }
    check_host_access(&intent, name, spec)
}

fn question(spec: &ServiceSpec) -> TaskCheck {
    let mut task = TaskCheck {
        run: Box::new(spec.run().clone()),
        limits: spec.limits,
        ..TaskCheck::default()
    };
    for mount in &mut task.run.mounts {
        // The runner creates it, so any existing source will do for the check.
        if spec
            .fields
            .bind_options
            .get(&mount.target)
            .is_some_and(|options| options.create_source)
        {
            mount.source = "/".into();
        }
    }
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

/// Refuses a name below `netd.invalid` that no node could ever get.
pub fn check_name(intent: &Intent, image: &str) -> Result<(), ApiError> {
    pushed_image::require_digest(image)?;
    upgrade::require(intent, Release(0, 4), "a pushed image")
}
