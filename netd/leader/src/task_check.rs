//! Checks that a service's tasks can run before the service enters the log, and pins its image to a digest.
//!
//! Images, commands and mounts exist on the nodes, so the leader sends them a [`TaskCheck`]. The API calls this
//! module for clients' services, and the HTTPS controller for the proxy.

use cluster::{
    state::{check_host_access, check_run},
    stored::{RaisedLimits, original_syntax},
};
use model::{ApiError, Intent, Name, ServiceSpec, api::TaskCheck, pushed_image};
use netd_deployments::deploy::Plan;
use netd_https::check::TakenRoutes;
use netd_lifecycle::ClusterMember;
use netd_manager::{Manager, without_binds};

#[derive(Clone, Copy, Default, serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckQuery {
    /// Whether to check the image and pin it to its digest. Default: true.
    resolve_image: Option<bool>,
    /// Whether to refuse a container's relative mount path, and a bind source that no eligible node has. Default: true.
    check_mounts: Option<bool>,
    /// Whether to accept an HTTPS route that another service has. Remove it there next: so a route moves without a gap.
    /// Default: false.
    take_routes: Option<bool>,
    /// Whether a route may lose the password or the allow list that it has on the other service. Default: false.
    lift_guards: Option<bool>,
    /// Whether the client has dropped the addresses of a stack file's ports, as `docker stack deploy` does. A renamed
    /// service then keeps those of its predecessor. Default: false.
    omits_addresses: Option<bool>,
    /// Whether to refuse a database's new port that is open to everybody, because its address may have been dropped.
    /// Default: false.
    pub check_databases: Option<bool>,
    /// A number that all requests of one deployment of a stack share. `netctl stack rollback` undoes them together.
    pub deployment: Option<u64>,
    /// Whether that deployment leaves out some services of the stack's file. Default: false.
    partial: Option<bool>,
    /// For `PATCH`: whether to create a missing service from the patch. Default: false.
    pub create: Option<bool>,
    /// Whether the admission of a whole stack has had the nodes check the tasks.
    #[serde(skip)]
    is_checked: bool,
}

impl CheckQuery {
    /// Returns a query with only this parameter.
    pub fn resolving_image(resolve_image: Option<bool>) -> CheckQuery {
        CheckQuery {
            resolve_image,
            ..CheckQuery::default()
        }
    }

    /// Returns the query for a service that the leader stores as a part of `plan`.
    pub(crate) fn of_plan(plan: &Plan, takes_routes: bool, is_checked: bool) -> CheckQuery {
        CheckQuery {
            resolve_image: Some(false),
            take_routes: Some(takes_routes),
            lift_guards: Some(plan.is_rollback()),
            deployment: plan.record,
            partial: Some(plan.is_partial),
            is_checked,
            ..CheckQuery::default()
        }
    }

    /// Whether the request belongs to a deployment of all services of a stack's file.
    pub fn deploys_whole_file(self) -> bool {
        self.deployment.is_some() && self.partial != Some(true)
    }

    pub fn omits_addresses(self) -> bool {
        self.omits_addresses == Some(true)
    }

    /// Whether the client insists on a change that costs another service's guard.
    pub fn lifts_guards(self) -> bool {
        self.lift_guards == Some(true)
    }

    /// Returns this query with `lift_guards=true`.
    #[must_use]
    pub fn lifting_guards(self) -> CheckQuery {
        CheckQuery {
            lift_guards: Some(true),
            ..self
        }
    }

    /// Returns this query with the parameter `take_routes`.
    #[must_use]
    pub fn taking_routes(self, take_routes: bool) -> CheckQuery {
        CheckQuery {
            take_routes: Some(take_routes),
            ..self
        }
    }

    /// What to do about an HTTPS route that another service has.
    pub fn taken_routes(self) -> TakenRoutes {
        match self.take_routes {
            Some(true) => TakenRoutes::Share,
            _ => TakenRoutes::Refuse,
        }
    }

    /// Whether the request may come from `stack deploy`, which always sends `resolve_image`.
    pub fn may_be_of_deployment(self) -> bool {
        self.resolve_image.is_some()
    }
}

/// Checks a service that is to be created, and pins its image in `spec`.
///
/// If the service exists already as `current`, the request is a repeat or a conflict, and no node is asked.
/// `spec` then takes over the stored digest and platforms, so that a repeat compares as equal.
pub async fn before_create(
    member: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
    query: CheckQuery,
) -> Result<(), ApiError> {
    let Some(current) = current else {
        return before_update(member, name, spec, &ServiceSpec::default(), query).await;
    };

    if let Some(pinned) = current.run().image.as_ref().filter(|image| is_pinned_form(image, spec)) {
        spec.run_mut().image = Some(pinned.clone());
    }
    if spec.run().image == current.run().image && spec.platforms.is_empty() {
        spec.platforms.clone_from(&current.platforms);
    }
    Ok(())
}

/// Checks a `spec` that is to replace `current`, pins its image, and records the image's platforms.
///
/// Asks no node if the parts of the specification that nodes check are unchanged.
pub async fn before_update(
    member: &ClusterMember,
    name: &Name,
    spec: &mut ServiceSpec,
    current: &ServiceSpec,
    query: CheckQuery,
) -> Result<(), ApiError> {
    let manager = member.manager()?;
    if query.is_checked {
        return Ok(());
    }
    let checks_binds = query.check_mounts != Some(false);
    let Some(mut check) = plan_check(&manager, name, spec, current, checks_binds)? else {
        return Ok(());
    };
    check.registry_auth = manager.store.with(|state| state.files().registry_auth(spec))?;
    check.skip_image = query.resolve_image == Some(false);
    let wants_platforms = !check.skip_image && spec.run().image != current.run().image;
    check.wants_platforms = wants_platforms;
    let resolved = manager.check_task(name, spec, check).await?;

    // A node may add a digest, but not name another image.
    if let Some(pinned) = resolved.pinned.filter(|image| is_pinned_form(image, spec)) {
        spec.run_mut().image = Some(pinned);
    }

    if !wants_platforms {
        return Ok(());
    }

    // If the registry names no platforms, those in `spec` stay, unless the client has only carried them over from
    // the former image.
    let has_stale_platforms = spec.run().image != current.run().image
        && spec.platforms == current.platforms
        && pushed_image::of_spec(spec).is_none();
    if has_stale_platforms || !resolved.platforms.is_empty() {
        spec.platforms = resolved.platforms;
    }
    Ok(())
}

/// Makes the checks that need no node. Returns what the nodes must check, or `None` if that is unchanged.
pub(crate) fn plan_check(
    manager: &Manager,
    name: &Name,
    spec: &ServiceSpec,
    current: &ServiceSpec,
    checks_binds: bool,
) -> Result<Option<TaskCheck>, ApiError> {
    if cluster::redaction::is_redacted(spec) {
        let message = format!("this specification of {name} was read on a confined worker, and lacks its values");
        return Err(ApiError::new(
            model::Code::Invalid,
            message,
            "read it again on a manager",
        ));
    }
    if let Some(image) = &spec.run().image
        && image.starts_with(pushed_image::PREFIX)
    {
        pushed_image::require_digest(image)?;
    }
    check_new_host_access(&manager.store.intent().borrow(), name, spec)?;

    let mut check = build_check(spec);
    if !spec.has_tasks() || check == TaskCheck::default() {
        return Ok(None);
    }
    let is_unchanged = current.has_tasks() && check == build_check(current);
    if is_unchanged {
        return Ok(None);
    }

    if !checks_binds {
        check_run(&original_syntax::reduced(spec), RaisedLimits::CURRENT).map_err(ApiError::from)?;
        check = without_binds(&check);
    } else {
        check_run(&original_syntax::without_templates(spec), RaisedLimits::CURRENT).map_err(ApiError::from)?;
    }

    Ok(Some(check))
}

/// Checks devices and privileges, unless the service has the same already.
pub fn check_new_host_access(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    let access = &spec.host_access;
    let current = intent.services.get(name).map(|service| &service.spec.host_access);
    if access.is_empty() || current == Some(access) {
        return Ok(());
    }
    check_host_access(intent, name, spec)
}

/// Extracts the parts of `spec` that a node checks.
pub(crate) fn build_check(spec: &ServiceSpec) -> TaskCheck {
    let mut check = TaskCheck {
        run: Box::new(spec.run().clone()),
        limits: spec.limits,
        ..TaskCheck::default()
    };

    for mount in &mut check.run.mounts {
        let options = spec.bind_options.get(&mount.target);
        if options.is_some_and(|options| options.create_source) {
            // The runner will create the source, so any existing path will do for the check.
            mount.source = "/".into();
        }
    }

    if check.run.image.is_some() {
        check.command.clone_from(&spec.command);
        check
            .env
            .extend(spec.env.get("PATH").map(|path| ("PATH".to_owned(), path.clone())));
    }
    check
}

/// Whether `pinned` is the image of `spec` with a digest. For `web`, that is `web@DIGEST` or, with the default tag
/// spelled out, `web:latest@DIGEST`.
pub(crate) fn is_pinned_form(pinned: &str, spec: &ServiceSpec) -> bool {
    let suffix = spec.run().image.as_deref().and_then(|image| pinned.strip_prefix(image));
    suffix.is_some_and(|suffix| suffix.starts_with('@') || suffix.starts_with(":latest@"))
}
