//! Lists and inspects containers, and adds the cluster's overlay networks to dockerd's responses.
//!
//! dockerd does not know the networks of a task's container, since netd attaches it. A plain container is on a
//! *twin*, dockerd's local stand-in for an overlay, whose id must be replaced by the overlay's.

use std::slice;

use model::api::NetworkInfo;
use netd_swarm::{Filters, Result, network};
use serde_json::{Map, Value, json};

use super::{endpoints, fixed_address};
use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::{Cluster, Kind},
    overlay_twins,
    task_containers::{self, OwnFilter},
    task_label::running_task,
};

const NETWORKS_POINTER: &str = "/NetworkSettings/Networks";

pub(crate) async fn inspect(api: &Api, request: Request) -> Answer {
    let mut container = api.dockerd.forward(request).await?.into_json().await?;
    add_overlays(api, slice::from_mut(&mut container)).await?;
    task_containers::complete_inspected(api, &mut container);
    Ok(Response::ok(&container))
}

pub(crate) async fn list(api: &Api, mut request: Request) -> Answer {
    let network_filter = take_network_filter(&mut request)?;
    let limit = request.query.text("limit").parse().ok().filter(|limit| *limit > 0);
    let own_filters = OwnFilter::take(api, &mut request).await?;
    let filtered = !network_filter.values("network").is_empty() || !own_filters.is_empty();
    if filtered && limit.is_some() {
        // The limit must apply after the filters. In dockerd, a limit also includes stopped containers.
        request.query.remove("limit");
        request.query.set("all", "1");
    }

    let mut containers = fetch(api, request).await?;
    task_containers::complete_listed(api, &mut containers).await;
    if filtered {
        containers.retain(|container| own_filters.iter().all(|filter| filter.passes(api, container)));
        containers.retain(|container| network_filter.any("network", |reference| is_on_network(container, reference)));
        containers.truncate(limit.unwrap_or(usize::MAX));
    }
    Ok(Response::ok(&containers))
}

/// Removes the filter `network` from the request, and returns it. dockerd cannot apply it: it knows neither the
/// networks of tasks nor the ids of overlays.
fn take_network_filter(request: &mut Request) -> Result<Filters> {
    let mut filters: Map<String, Value> = serde_json::from_str(request.query.text("filters")).unwrap_or_default();
    let Some(wanted) = filters.remove("network") else {
        return Ok(Filters::default());
    };
    request.query.set("filters", Value::Object(filters));
    Filters::parse(&json!({"network": wanted}).to_string(), &["network"])
}

fn is_on_network(container: &Value, reference: &str) -> bool {
    networks(container).any(|(name, settings)| {
        name == reference
            || settings["NetworkID"]
                .as_str()
                .is_some_and(|id| id.starts_with(reference))
    })
}

/// Iterates over a container's networks, as their names and its settings on them.
pub(super) fn networks(container: &Value) -> impl Iterator<Item = (&String, &Value)> {
    container
        .pointer(NETWORKS_POINTER)
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
}

/// Whether one of the container's networks has the name of an overlay.
pub(super) fn names_overlay(cluster: &Cluster, container: &Value) -> bool {
    networks(container).any(|(name, _)| overlay_twins::overlay_named(cluster, name).is_some())
}

async fn fetch(api: &Api, request: Request) -> Result<Vec<Value>> {
    let answer = api.dockerd.forward(request).await?.into_json().await?;
    let mut containers: Vec<Value> = serde_json::from_value(answer).unwrap_or_default();
    add_overlays(api, &mut containers).await?;
    Ok(containers)
}

/// Adds the overlays to containers, which may be items of a list or the result of an inspection.
async fn add_overlays(api: &Api, containers: &mut [Value]) -> Result<()> {
    // A task that has just started may be newer than the mirror.
    let mut cluster = api.mirror.last();
    let lacks_endpoints = |task| endpoints::of_task(&cluster, task).is_empty();
    if containers.iter().filter_map(running_task).any(lacks_endpoints) {
        cluster = api.mirror.sync(&[Kind::Networks, Kind::Endpoints]).await;
    }

    let twins = if containers.iter().any(|container| names_overlay(&cluster, container)) {
        overlay_twins::list(&api.dockerd).await?
    } else {
        Vec::new()
    };

    for container in containers {
        let task_networks = running_task(container).map(|task| endpoints::of_task(&cluster, task));
        let Some(Value::Object(networks)) = container.pointer_mut(NETWORKS_POINTER) else {
            continue;
        };
        for settings in networks.values_mut() {
            replace_twin_id(&cluster, &twins, settings);
        }
        // dockerd lists a task's container on `none` if only netd connects it. A network with a local driver is
        // known to both, and dockerd's entry wins.
        for (name, settings) in task_networks.into_iter().flatten() {
            networks.remove("none");
            networks.entry(name).or_insert(settings);
        }
    }
    Ok(())
}

/// If `settings` are those of a container on a twin, makes them refer to the overlay instead.
fn replace_twin_id(cluster: &Cluster, twins: &[Value], settings: &mut Value) {
    let twin = twins.iter().find(|twin| twin["Id"] == settings["NetworkID"]);
    if let Some(info) = twin.and_then(|twin| overlay_twins::overlay_of(cluster, twin)) {
        settings["NetworkID"] = network::id(info).into();
        // An address that the user has chosen is already in `IPAMConfig`. Show an assigned one there too.
        if !fixed_address::is_marked(settings) {
            settings["IPAMConfig"] = json!({"IPv4Address": settings["IPAddress"]});
        }
    }
}

/// Renders an overlay's `Containers`: those of its containers that run on this node.
pub(super) async fn members(api: &Api, info: &NetworkInfo) -> Result<Map<String, Value>> {
    let containers = fetch(api, Request::new("GET", "/containers/json")).await?;
    Ok(containers
        .iter()
        .filter_map(|container| render_member(container, info))
        .collect())
}

/// Returns the container's id and its entry, or `None` if it is not on the overlay.
fn render_member(container: &Value, info: &NetworkInfo) -> Option<(String, Value)> {
    let (_, settings) = networks(container).find(|(_, settings)| settings["NetworkID"] == info.meta.id)?;
    let member = json!({
        "Name": container["Names"][0].as_str()?.trim_start_matches('/'),
        "EndpointID": settings["EndpointID"],
        "MacAddress": settings["MacAddress"],
        "IPv4Address": format_cidr(&settings["IPAddress"], &settings["IPPrefixLen"]),
        "IPv6Address": format_cidr(&settings["GlobalIPv6Address"], &settings["GlobalIPv6PrefixLen"]),
    });
    Some((container["Id"].as_str()?.to_owned(), member))
}

fn format_cidr(address: &Value, prefix_length: &Value) -> String {
    match address.as_str() {
        None | Some("") => String::new(),
        Some(address) => format!("{address}/{prefix_length}"),
    }
}
