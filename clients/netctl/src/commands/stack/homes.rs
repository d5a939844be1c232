//! Keeps the services of a Compose project on the node that has their data.

use std::collections::BTreeSet;

use model::{
    ApiError, Code,
    api::{NodeView, TaskView},
};
use netd_client::Target;
use netd_compose::DataGroup;
use netd_swarm::derived_id;
use serde_json::{Value, json};

use super::plan::{Planner, name_in};

/// Tells netctl's constraint from those of the file.
const HOME_LABEL: &str = "netd.stack.home";
const PLACE_THEM: &str = "say where each runs, with deploy.placement.constraints: [node.hostname==NAME]";

/// Returns the bodies of all services, with a constraint in those of the `groups`.
pub(super) async fn pin(
    planner: &Planner<'_>,
    groups: &[DataGroup],
    notes: &mut Vec<String>,
) -> Result<Vec<Value>, ApiError> {
    let nodes = planner.netd.list::<NodeView>("/v1/nodes").await?.items;
    let is_local = matches!(planner.netd.target(), Target::Unix(_));
    let here = nodes.iter().find(|node| node.me && is_local).map(|node| &node.hostname);
    let mut bodies = planner.requests.services.clone();
    for group in groups {
        let home = match group.is_placed {
            true => None,
            false => Some(choose(planner, group, &nodes, here).await?),
        };
        for body in bodies.iter_mut().filter(|body| group.services.contains(name_in(body))) {
            if let Some(home) = &home {
                constrain(body, home);
            }
            if here.is_none() || home.as_ref() != here || is_global(body) {
                require_sources(body, &group.paths);
            }
        }
        notes.extend(home.map(|home| {
            format!(
                "{home} holds the volumes and binds of {}, so the tasks stay there",
                listed(&group.services)
            )
        }));
    }
    Ok(bodies)
}

async fn choose(
    planner: &Planner<'_>,
    group: &DataGroup,
    nodes: &[NodeView],
    here: Option<&String>,
) -> Result<String, ApiError> {
    let services = listed(&group.services);
    let homes = present_homes(planner, group).await?;
    if homes.len() > 1 {
        let message = format!(
            "the volumes and binds of {services} must be on one node, but are on {}",
            listed(&homes)
        );
        return Err(ApiError::new(Code::Conflict, message, PLACE_THEM));
    }
    // The hash spreads the groups, and finds a volume again after `stack rm`.
    let source = group.sources().next().map_or("", String::as_str);
    let mut hosts = Vec::from_iter(nodes.iter().map(|node| &node.hostname));
    hosts.retain(|host| homes.is_empty() || homes.contains(*host));
    hosts.sort_by_cached_key(|host| {
        (
            group.paths.is_empty() || here != Some(*host),
            derived_id(&[source, host.as_str()]),
        )
    });
    let mut first_obstacle = None;
    for host in hosts {
        match obstacle(planner, group, host).await? {
            None => return Ok(host.clone()),
            Some(why) => first_obstacle = first_obstacle.or(Some(format!("; on {host}, {why}"))),
        }
    }
    // A fault that no choice of a node mends has a better message of its own.
    planner.plan(true).await?;
    let why = first_obstacle.unwrap_or_default();
    let message = match homes.first() {
        Some(home) => format!("{home} has the volumes and binds of {services}, but cannot run the tasks{why}"),
        None => format!("no single node can run {services}, as their volumes and binds need{why}"),
    };
    Err(ApiError::new(Code::Conflict, message, PLACE_THEM))
}

/// The nodes on which services use the group's data already. They may have other names than today.
async fn present_homes(planner: &Planner<'_>, group: &DataGroup) -> Result<BTreeSet<String>, ApiError> {
    let mut homes = BTreeSet::new();
    for info in &planner.cluster.services {
        let spec = &info.service.spec;
        let mut mounts = spec.run().mounts.iter();
        if !mounts.any(|mount| group.sources().any(|source| *source == mount.source)) {
            continue;
        }
        let is_member = group
            .services
            .iter()
            .any(|name| name.eq_ignore_ascii_case(info.name.as_str()));
        if let Some(home) = spec.labels.get(HOME_LABEL) {
            homes.insert(home.clone());
        } else if is_member && spec.mode != model::spec::Mode::Global {
            let tasks: Vec<TaskView> = planner.netd.get(&format!("/v1/services/{}/tasks", info.name)).await?;
            let placed = tasks
                .into_iter()
                .filter(|task| task.desired && !task.hostname.is_empty());
            homes.extend(placed.map(|task| task.hostname));
        }
    }
    Ok(homes)
}

async fn obstacle(planner: &Planner<'_>, group: &DataGroup, host: &str) -> Result<Option<String>, ApiError> {
    let bodies = planner.requests.services.iter();
    for mut body in bodies.filter(|body| group.services.contains(name_in(body))).cloned() {
        constrain(&mut body, host);
        let why = match planner.placement_problem(&body).await {
            Ok(None) => continue,
            Ok(Some(problem)) => problem,
            Err(e) if e.retryable => return Err(e),
            Err(e) => e.message,
        };
        return Ok(Some(format!("{}: {why}", name_in(&body))));
    }
    Ok(None)
}

fn is_global(body: &Value) -> bool {
    body["Mode"]["Global"].is_object() || body["Mode"]["GlobalJob"].is_object()
}

fn constrain(body: &mut Value, host: &str) {
    if is_global(body) {
        return;
    }
    body["Labels"][HOME_LABEL] = host.into();
    let constraints = &mut body["TaskTemplate"]["Placement"]["Constraints"];
    let written = constraints.as_array().into_iter().flatten().cloned();
    *constraints = written.chain([json!(format!("node.hostname=={host}"))]).collect();
}

/// Another node must not put an empty folder in the place of the project's files.
fn require_sources(body: &mut Value, paths: &BTreeSet<String>) {
    let mounts = body["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array_mut();
    for mount in mounts.into_iter().flatten() {
        if mount["Source"].as_str().is_some_and(|source| paths.contains(source)) {
            mount["BindOptions"]["CreateMountpoint"] = false.into();
        }
    }
}

fn listed(names: &BTreeSet<String>) -> String {
    Vec::from_iter(names.iter().map(String::as_str)).join(", ")
}
