//! Overlays in dockerd's answers about containers: the addresses of tasks, and the cluster's ids in place of twins'.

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

const NETWORKS: &str = "/NetworkSettings/Networks";

pub(crate) async fn inspect(api: &Api, request: Request) -> Answer {
    let mut container = api.dockerd.forward(request).await?.into_json().await?;
    complete(api, slice::from_mut(&mut container)).await?;
    task_containers::complete_inspected(api, &mut container);
    Ok(Response::ok(&container))
}

pub(crate) async fn list(api: &Api, mut request: Request) -> Answer {
    let wanted = take_network_filter(&mut request)?;
    let limit = request.query.text("limit").parse().ok().filter(|limit| *limit > 0);
    let own = OwnFilter::take(api, &mut request).await?;
    let filtered = !wanted.values("network").is_empty() || !own.is_empty();
    if filtered && limit.is_some() {
        request.query.remove("limit");
        request.query.set("all", "1");
    }
    let mut containers = fetch(api, request).await?;
    task_containers::complete_listed(api, &mut containers).await;
    if filtered {
        containers.retain(|container| own.iter().all(|filter| filter.passes(api, container)));
        containers.retain(|container| wanted.any("network", |term| is_on(container, term)));
        containers.truncate(limit.unwrap_or(usize::MAX));
    }
    Ok(Response::ok(&containers))
}

/// dockerd cannot apply this filter: it knows neither the networks of tasks nor the ids of overlays.
fn take_network_filter(request: &mut Request) -> Result<Filters> {
    let mut filters: Map<String, Value> = serde_json::from_str(request.query.text("filters")).unwrap_or_default();
    let Some(wanted) = filters.remove("network") else {
        return Ok(Filters::default());
    };
    request.query.set("filters", Value::Object(filters));
    Filters::parse(&json!({"network": wanted}).to_string(), &["network"])
}

fn is_on(container: &Value, term: &str) -> bool {
    networks(container)
        .any(|(name, settings)| name == term || settings["NetworkID"].as_str().is_some_and(|id| id.starts_with(term)))
}

pub(super) fn networks(container: &Value) -> impl Iterator<Item = (&String, &Value)> {
    container
        .pointer(NETWORKS)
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
    complete(api, &mut containers).await?;
    Ok(containers)
}

/// Takes items of a list as well as the answer to an inspection.
async fn complete(api: &Api, containers: &mut [Value]) -> Result<()> {
    let mut cluster = api.mirror.last();
    let unknown = |task| endpoints::of_task(&cluster, task).is_empty();
    if containers.iter().filter_map(running_task).any(unknown) {
        cluster = api.mirror.sync(&[Kind::Networks, Kind::Endpoints]).await;
    }
    let twins = match containers.iter().any(|container| names_overlay(&cluster, container)) {
        true => overlay_twins::list(&api.dockerd).await?,
        false => Vec::new(),
    };
    for container in containers {
        let of_task = running_task(container).map(|task| endpoints::of_task(&cluster, task));
        let Some(Value::Object(networks)) = container.pointer_mut(NETWORKS) else {
            continue;
        };
        networks
            .values_mut()
            .for_each(|entry| show_overlay(&cluster, &twins, entry));
        // dockerd's entry for a network with a local driver wins.
        for (name, settings) in of_task.into_iter().flatten() {
            networks.remove("none");
            networks.entry(name).or_insert(settings);
        }
    }
    Ok(())
}

fn show_overlay(cluster: &Cluster, twins: &[Value], settings: &mut Value) {
    let twin = twins.iter().find(|twin| twin["Id"] == settings["NetworkID"]);
    if let Some(info) = twin.and_then(|twin| overlay_twins::overlay_of(cluster, twin)) {
        settings["NetworkID"] = network::id(info).into();
        if !fixed_address::is_marked(settings) {
            settings["IPAMConfig"] = json!({"IPv4Address": settings["IPAddress"]});
        }
    }
}

/// `Containers` of an overlay: those that run on this node.
pub(super) async fn members(api: &Api, info: &NetworkInfo) -> Result<Map<String, Value>> {
    let containers = fetch(api, Request::new("GET", "/containers/json")).await?;
    let member = |container: &Value| {
        let (_, settings) = networks(container).find(|(_, settings)| settings["NetworkID"] == info.meta.id)?;
        let address = |address: &str, length: &str| match settings[address].as_str() {
            None | Some("") => String::new(),
            Some(address) => format!("{address}/{}", settings[length]),
        };
        let member = json!({
            "Name": container["Names"][0].as_str()?.trim_start_matches('/'),
            "EndpointID": settings["EndpointID"],
            "MacAddress": settings["MacAddress"],
            "IPv4Address": address("IPAddress", "IPPrefixLen"),
            "IPv6Address": address("GlobalIPv6Address", "GlobalIPv6PrefixLen"),
        });
        Some((container["Id"].as_str()?.to_owned(), member))
    };
    Ok(containers.iter().filter_map(member).collect())
}
