//! Handles the routes for a client that makes the writes of a stack's deployment itself, as the previous netctl does.
//! `stacks` has those with which the leader deploys.

use axum::{
    Extension,
    extract::{Path, State},
};
use model::{
    ApiError, Name, ServiceSpec,
    api::{ChangeAnswer, DeploymentRecord, HostCheck, StackChange, StackPreview},
    data_rules::{DataRules, FilesWait},
    https::{follow_labels, has_dormant_labels},
};
use netd_leader::{
    admission::{self, LeaderState, https},
    deployments, pulls, stacks,
    task_check::{self, CheckQuery},
    volumes::{check_new_volumes, early_entrances, file_waits, find_new_volumes, leader::Leader, stay_all},
};
use netd_lifecycle::ClusterMember;
use netd_peer::Caller;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        parameters::Query,
        reader::Reader,
    },
};

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImageQuery {
    /// Whether to check the image too. Default: true.
    resolve_image: Option<bool>,
    /// Whether some of the service's nodes pull the image now. Default: false.
    pull: Option<bool>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PreflightQuery {
    /// Whether the service will be stored with this parameter, and so needs no guard of a predecessor. Default: false.
    lift_guards: Option<bool>,
    /// Whether the client ends the service's tasks before it stores the service. Default: false.
    ends_tasks_before: Option<bool>,
}

pub(crate) async fn inspect(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
    Path(stack): Path<String>,
) -> Result<Answer<DeploymentRecord>, Fail> {
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    Reader::of(&member, &caller).refuse_confined("read the record of a deployment")?;
    manager.settle().await.map_err(ApiError::from)?;
    Ok(Answer(deployments::read(&manager, &stack)?))
}

pub(crate) async fn close(
    State(daemon): State<ApiState>,
    Path(stack): Path<String>,
) -> Result<Answer<ChangeAnswer>, Fail> {
    let member = daemon.cluster()?;
    deployments::close(&*member.manager()?, &stack).await?;
    Ok(Answer(ChangeAnswer {
        revision: member.intent().revision,
        message: format!("the stack {stack} has no open deployment"),
    }))
}

pub(crate) async fn list_images(State(daemon): State<ApiState>) -> Result<Answer<Vec<String>>, Fail> {
    let manager = daemon.cluster()?.manager()?;
    Ok(Answer(deployments::rollback_images(&manager).into_values().collect()))
}

/// Checks a service that a deployment will store against the nodes' volumes and its present tasks, and writes nothing.
///
/// Returns the service with the guards that it inherits, since an inherited gateway must be stored before it.
pub(crate) async fn preflight_service(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Query(query): Query<PreflightQuery>,
    Body(mut spec): Body<ServiceSpec>,
) -> Result<Answer<ServiceSpec>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    let intent = manager.store.intent().borrow().clone();
    let stored = intent.services.get(&name);
    let current = stored.map(|service| &service.spec);

    // This parameter marks the requests of a deployment.
    let mut checks = CheckQuery::resolving_image(Some(false));
    if query.lift_guards == Some(true) {
        checks = checks.lifting_guards();
    }
    admission::apply_guards(
        LeaderState::of_log(&manager),
        &name,
        &mut spec,
        &current.cloned().unwrap_or_default(),
        checks,
    )?;

    stay_all::complete_policy(&mut spec, current);
    if let Some(stored) = stored {
        if query.ends_tasks_before != Some(true) {
            check_entrances(&member, &name, spec.clone(), &stored.spec)?;
        }
        stay_all::check_service(&daemon, &name, stored, &spec).await?;
    }
    check_new_volumes(&daemon, &name, &spec, current).await?;

    Ok(Answer(spec))
}

/// Refuses an early entrance, also a route that `spec` has only as a label so far.
///
/// It drops a warning, since the client gets that when it stores the service.
fn check_entrances(
    member: &ClusterMember,
    name: &Name,
    mut spec: ServiceSpec,
    stored: &ServiceSpec,
) -> Result<(), ApiError> {
    if !has_dormant_labels(&spec, stored) {
        follow_labels(&mut spec, stored)?;
    }
    early_entrances::check_change(member, name, &spec)
}

/// Runs the checks that need the stack's secrets or the hosts: the image, the binds, the hosts' ports and the routes' secrets.
///
/// It finds no conflict with another service, since an earlier step of the deployment may yet clear that.
pub(crate) async fn check_service(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Query(query): Query<ImageQuery>,
    Body(mut spec): Body<ServiceSpec>,
) -> Result<Answer<HostCheck>, Fail> {
    let name: Name = parse_segment(path)?;
    let member = daemon.cluster()?;
    let manager = member.manager()?;
    let intent = manager.store.intent().borrow().clone();
    let stored = intent
        .services
        .get(&name)
        .map(|service| service.spec.clone())
        .unwrap_or_default();

    if !has_dormant_labels(&spec, &stored) {
        follow_labels(&mut spec, &stored)?;
        https::check_secrets(LeaderState::of_log(&manager), &name, &spec)?;
    }
    let checks = CheckQuery::resolving_image(query.resolve_image);
    task_check::before_update(&member, &name, &mut spec, &stored, checks).await?;

    if manager.store.with(|state| state.check_ranges(&name, &spec)).is_err() {
        spec.port_ranges.clear();
    }
    manager.check_new_ports_free(&name, &spec, &stored).await?;

    let nodes = pulls::likely_nodes(&intent, &name, &spec);
    let is_pulling = query.pull == Some(true) && !pulls::pull_ahead(&Leader::of(&daemon)?, nodes, &spec).await?;
    Ok(Answer(HostCheck { is_pulling }))
}

/// Describes what a deployment would lead to, or fails where one of its requests would. Nothing is stored.
pub(crate) async fn preview(
    State(daemon): State<ApiState>,
    Path(stack): Path<String>,
    Body(change): Body<StackChange>,
) -> Result<Answer<StackPreview>, Fail> {
    Ok(Answer(
        stacks::preview_writes(&*daemon.cluster()?, &stack, change).await?,
    ))
}

/// Lists the files for which the tasks of a service would wait if it were updated to `spec` now. It changes no service.
///
/// Only the policy `stay` holds an update, so the list is empty under `move`.
pub(crate) async fn list_file_waits(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(mut spec): Body<ServiceSpec>,
) -> Result<Answer<Vec<FilesWait>>, Fail> {
    let name: Name = parse_segment(path)?;
    let leader = Leader::of(&daemon)?;
    let intent = leader.intent();
    let Some(stored) = intent.services.get(&name) else {
        return Err(super::services::unknown_service(&leader.member, &name));
    };

    stay_all::complete_policy(&mut spec, Some(&stored.spec));
    if DataRules::of(&intent, &spec) != DataRules::Stay {
        return Ok(Answer(Vec::new()));
    }
    // A slot follows its new volume to another node only once the register has that copy.
    find_new_volumes(&daemon, &name, &spec, Some(&stored.spec)).await?;

    let state = leader.manager.store.with(cluster::state::State::clone);
    let updated = name.clone();
    let preview = netd_support::sync::spawn_blocking(move || state.preview_mount_change(&updated, &spec));
    let previewed = preview.await.map_err(|e| ApiError::internal("a preview", e))?;
    let previewed = previewed.map_err(ApiError::from)?;
    Ok(Answer(file_waits::list(&leader, &previewed, &name).await?))
}
