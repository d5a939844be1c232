//! Checks that a move of volumes loses no data, in a cluster whose upgrade to 0.5 is not finished.
//!
//! Its leader may be of release 0.4, which stops tasks without regard to their unnamed volumes. So netctl asks the
//! nodes itself.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, NodeId, ServiceSpec,
    api::{DataReport, DataSearch, NodeData, NodeView, RecordedCopy, ServiceView, TaskView},
    spec::Mode,
    task_data,
};
use netd_compose::STACK_LABEL;

use crate::{CommandResult, context::Context};

/// Refuses a drain that would lose an unnamed volume, or leave the files of a bind behind.
pub(super) async fn check_drain(cx: &Context, node: &NodeView, ignore_binds: bool) -> CommandResult {
    let services = services_on(cx, node.id).await?;
    let refusals = find_losses(cx, node.id, &node.hostname, &services, ignore_binds).await?;
    let outcome = format!("not all data on {} can move, so no task was stopped", node.hostname);
    task_data::refuse_all(&outcome, &refusals)
}

/// Refuses a move whose tasks would lose an unnamed volume. Binds need no check here: a leader of 0.4 checks them too.
pub(super) async fn check_move(cx: &Context, volume: &str, from: Option<NodeId>) -> CommandResult {
    let register: Vec<RecordedCopy> = cx.client.get("/v1/volumes/register").await?;
    let used = register
        .iter()
        .filter(|copy| copy.name == volume && !copy.services.is_empty());

    let mut refusals = Vec::new();
    for copy in used.filter(|copy| from.is_none_or(|from| from == copy.node)) {
        let on_node = Vec::from_iter(register.iter().filter(|other| other.node == copy.node));
        let services = services_moving_with(copy, &on_node, services_on(cx, copy.node).await?);
        let ignore_binds = true;
        refusals.extend(find_losses(cx, copy.node, &copy.hostname, &services, ignore_binds).await?);
    }
    task_data::refuse_all(
        &format!("the volume {volume} cannot move, so no task was stopped"),
        &refusals,
    )
}

/// The users of `copy`, and the services that share a volume or a Compose project with one that moves.
fn services_moving_with(
    copy: &RecordedCopy,
    on_node: &[&RecordedCopy],
    mut others: Vec<ServiceView>,
) -> Vec<ServiceView> {
    let mut names = copy.services.clone();
    let mut projects = BTreeSet::new();
    let mut moving = Vec::new();

    // Each service that moves can draw in further ones, so repeat until none is left to add.
    while let Some(position) = others.iter().position(|view| {
        names.contains(&view.name) || project_of(view).is_some_and(|project| projects.contains(project))
    }) {
        let view = others.swap_remove(position);
        projects.extend(project_of(&view).cloned());
        let own_copies = on_node.iter().filter(|other| other.services.contains(&view.name));
        names.extend(own_copies.flat_map(|other| other.services.iter().cloned()));
        moving.push(view);
    }
    moving
}

/// Returns the service's Compose project. It counts only if the service has the home label.
fn project_of(view: &ServiceView) -> Option<&String> {
    let labels = &view.service.spec.labels;
    if labels.contains_key(ServiceSpec::HOME_LABEL) {
        labels.get(STACK_LABEL)
    } else {
        None
    }
}

async fn services_on(cx: &Context, node: NodeId) -> Result<Vec<ServiceView>, ApiError> {
    let tasks: Vec<TaskView> = cx
        .client
        .get(&format!(
            "/v1/nodes/{}/tasks",
            crate::commands::managers::node_path_segment(&node.to_string())?
        ))
        .await?;
    let mut services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    services.retain(|view| tasks.iter().any(|task| task.desired && task.service == view.name));
    Ok(services)
}

/// Returns a refusal for each unnamed volume or bind mount whose files `services` would leave on `node`.
///
/// The outer error means that the node could not be asked.
async fn find_losses(
    cx: &Context,
    node: NodeId,
    host: &str,
    services: &[ServiceView],
    ignore_binds: bool,
) -> Result<Vec<ApiError>, ApiError> {
    if services.is_empty() {
        return Ok(Vec::new());
    }

    let mut binds = Vec::new();
    for view in services
        .iter()
        .filter(|view| !ignore_binds && view.service.spec.mode == Mode::Replicated)
    {
        let mounts = &view.service.spec.run().mounts;
        let written = mounts.iter().filter(|mount| model::storage::is_data_bind(mount));
        binds.extend(written.map(|mount| (&view.name, &mount.source)));
    }
    let search = DataSearch {
        volumes: ["*".to_owned()].into(),
        paths: binds.iter().map(|(_, path)| (*path).clone()).collect(),
        ..DataSearch::default()
    };
    let data = search_node(cx, node, host, &search).await?;

    let mut refusals = Vec::new();
    for view in services.iter().filter(|view| view.service.spec.job.is_none()) {
        let targets = task_data::unnamed_targets_with_files(&view.name, &view.service.spec, &data);
        refusals.extend(
            targets
                .iter()
                .map(|target| task_data::unrecordable_volume_error(&view.name, target, host)),
        );
    }
    let with_files = binds.iter().filter(|(_, path)| task_data::has_local_files(&data, path));
    refusals.extend(with_files.map(|(service, path)| task_data::uncopied_bind_error(service, path, host)));
    Ok(refusals)
}

async fn search_node(cx: &Context, node: NodeId, host: &str, search: &DataSearch) -> Result<NodeData, ApiError> {
    let reports: Vec<DataReport> = cx.client.post("/v1/volumes/search", search).await?;
    let report = reports.into_iter().find(|report| report.node == node);
    let (data, error) = report.map_or((None, None), |report| (report.data, report.error));
    data.ok_or_else(|| {
        let why = error.map_or_else(|| "it has left the cluster".to_owned(), |error| error.message);
        let message = format!("{host} does not say which data its tasks have: {why}");
        ApiError::new(Code::Conflict, message, "netctl node ls")
    })
}
