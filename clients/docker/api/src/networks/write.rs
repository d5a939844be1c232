//! Creates, removes and prunes networks, in netd or in the local dockerd, depending on their scope.
//!
//! A *twin* is dockerd's stand-in for one of the cluster's networks: see [`overlay_twins`].

use std::collections::BTreeMap;

use model::{api::NetworkInfo, units::parse_time};
use netd_swarm::{Error, Filters, Result, json::field, network, time};
use netd_util::clock::unix_ms;
use serde_json::{Value, json};

use super::{endpoints, lookup};
use crate::{
    api::Api,
    dockerd::with_timeout,
    http::{Answer, Request, Response, escape},
    mirror::Kind,
    overlay_twins,
};

const NANOS_PER_MS: u64 = 1_000_000;

pub(crate) async fn create(api: &Api, mut request: Request) -> Answer {
    let body = request.json().await?;
    let name = field(&body, "Name").as_str().unwrap_or_default();
    let name_conflict = || Error::new(409, format!("network with name {name} already exists"));
    let cluster = lookup::cluster(api).await;
    // Only a hand-made twin, which has the driver `netd`, may share an overlay's name.
    if overlay_twins::overlay_named(&cluster, name).is_some() && field(&body, "Driver") != "netd" {
        return Err(name_conflict());
    }

    let is_cluster_wide = field(&body, "Driver") == "overlay" || field(&body, "Scope") == "swarm";
    if !is_cluster_wide {
        return api.dockerd.forward(request).await;
    }
    if field(&body, "ConfigOnly") == true {
        // Such a network is local and has no driver, but dockerd refuses the word overlay outside a swarm.
        let mut local = body.as_object().cloned().unwrap_or_default();
        local.retain(|key, _| !key.eq_ignore_ascii_case("Driver"));
        return api.dockerd.forward(request.with_json(&local.into())).await;
    }

    api.mirror.manager().await.map_err(forbidden_outside_managers)?;
    if has_local_namesake(api, name).await {
        return Err(name_conflict());
    }

    check_driver(api, &body).await?;
    let created = network::create(&api.netd, &body).await?;
    api.mirror.sync(&[Kind::Networks]).await;
    let answer = json!({"Id": created.id, "Warning": created.warnings.join("\n")});
    Ok(Response::json(201, &answer))
}

/// Whether dockerd is known to have a network of its own with this name. A twin does not count.
async fn has_local_namesake(api: &Api, name: &str) -> bool {
    let local = lookup::inspect_local(api, name).await.unwrap_or_default();
    let may_be_twin = local["Driver"] == "netd" || overlay_twins::owner(&local).is_some();
    local["Name"] == name && local["Scope"] == "local" && !may_be_twin
}

/// Checks a local driver and its configuration network on this node, unless dockerd is away.
async fn check_driver(api: &Api, body: &Value) -> Result<()> {
    let driver = field(body, "Driver").as_str().unwrap_or_default();
    if matches!(driver, "" | "overlay") {
        return Ok(());
    }
    let Ok(info) = with_timeout(lookup::DOCKERD_TIMEOUT, api.dockerd.get("/info")).await else {
        return Ok(());
    };

    let mut drivers = info["Plugins"]["Network"].as_array().into_iter().flatten();
    if !drivers.any(|known| known == driver || *known == format!("{driver}:latest")) {
        return Err(Error::new(404, format!("plugin {driver:?} not found")));
    }

    let config = field(field(body, "ConfigFrom"), "Network").as_str().unwrap_or_default();
    if !config.is_empty() && lookup::inspect_local(api, config).await.unwrap_or_default()["ConfigOnly"] != true {
        return Err(Error::new(
            404,
            format!("configuration network {config:?} does not exist"),
        ));
    }
    Ok(())
}

fn forbidden_outside_managers(error: Error) -> Error {
    if error.is_worker() {
        let text = "Cannot create a multi-host network from a worker node. \
            Please create the network from a manager node.";
        Error::new(403, text)
    } else if error.is_no_swarm() {
        Error::new(403, error)
    } else {
        error
    }
}

pub(crate) async fn remove(api: &Api, request: Request, reference: &str) -> Answer {
    let cluster = lookup::cluster(api).await;
    let Some(info) = lookup::find_overlay(api, &cluster, reference).await? else {
        let local = api.dockerd.get(&format!("/networks/{}", escape(reference))).await;
        let local = local.map_err(|e| lookup::unless_outage(&cluster, e))?;
        // The networks of a swarm that dockerd is still in stay out of reach.
        if local["Scope"] == "swarm" {
            return Err(lookup::unless_outage(&cluster, Error::not_found("network", reference)));
        }
        return api.dockerd.forward(request).await;
    };

    api.mirror.manager().await?;
    network::remove(&api.netd, info).await?;
    sync_and_sweep_twins(api).await;
    Ok(Response::empty(204))
}

/// Removes the twins, so that the name is free in dockerd by the time of the response. `overlay_twins::keep_swept`
/// repeats a sweep that fails.
async fn sync_and_sweep_twins(api: &Api) {
    api.mirror.sync(&[Kind::Networks]).await;
    let _ = with_timeout(lookup::DOCKERD_TIMEOUT, overlay_twins::sweep(&api.dockerd, &api.mirror)).await;
}

pub(crate) async fn prune(api: &Api, request: Request) -> Answer {
    let filters = Filters::parse(request.query.text("filters"), &["label", "label!", "until"])?;
    let until = parse_until_ms(&filters)?;

    let dockerd_is_in_swarm = !list_local(api, json!({"scope": ["swarm"]})).await?.is_empty();
    let mut deleted = if dockerd_is_in_swarm {
        prune_local_one_by_one(api, &filters, until).await?
    } else {
        prune_local(api, request, &filters).await?
    };
    if api.mirror.manager().await.is_ok() {
        deleted.extend(prune_overlays(api, &filters, until).await?);
    }
    Ok(Response::ok(&json!({"NetworksDeleted": deleted})))
}

/// Removes the cluster's unused networks, and returns their names.
async fn prune_overlays(api: &Api, filters: &Filters, until_ms: u64) -> Result<Vec<Value>> {
    let cluster = api
        .mirror
        .sync(&[Kind::Networks, Kind::Services, Kind::Endpoints])
        .await;
    let used = endpoints::networks_in_use(&cluster);
    let unused: Vec<&NetworkInfo> = cluster
        .networks
        .values()
        .filter(|info| !used.contains(&info.network.vni))
        .collect();

    let mut deleted = Vec::new();
    for info in unused {
        if info.meta.created_ms > until_ms || is_spared(filters, &info.labels) {
            continue;
        }
        match network::remove(&api.netd, info).await {
            Ok(()) => deleted.push(network::name(info).into()),
            // Another client has begun to use it, or has removed it.
            Err(e) if matches!(e.status, 400 | 404) => {}
            Err(e) => return Err(e),
        }
    }
    sync_and_sweep_twins(api).await;
    Ok(deleted)
}

/// Whether the filter `label` or `label!` excludes a network from the prune.
fn is_spared(filters: &Filters, labels: &BTreeMap<String, String>) -> bool {
    let is_selected = filters.labels("label", labels);
    // A filter without values matches every network.
    let is_excluded = !filters.values("label!").is_empty() && filters.labels("label!", labels);
    is_excluded || !is_selected
}

async fn list_local(api: &Api, filters: Value) -> Result<Vec<Value>> {
    let target = format!("/networks?filters={}", escape(&filters.to_string()));
    Ok(serde_json::from_value(api.dockerd.get(&target).await?).unwrap_or_default())
}

/// Prunes dockerd's networks by separate removals, because its own prune would take the overlays of its swarm too.
async fn prune_local_one_by_one(api: &Api, filters: &Filters, until_ms: u64) -> Result<Vec<Value>> {
    let cluster = api.mirror.last();
    let mut deleted = Vec::new();
    for local in list_local(api, json!({"type": ["custom"]})).await? {
        let text = |key: &str| local[key].as_str().unwrap_or_default();
        let labels = serde_json::from_value(local["Labels"].clone()).unwrap_or_default();
        let is_old = time::parse(text("Created")).is_ok_and(|nanos| nanos / NANOS_PER_MS <= until_ms);
        let is_exempt = local["ConfigOnly"] == true || overlay_twins::is_hidden(&cluster, &local);
        if !is_old || is_exempt || is_spared(filters, &labels) {
            continue;
        }

        match api.dockerd.delete(&format!("/networks/{}", text("Id"))).await {
            Ok(_) => deleted.push(text("Name").into()),
            // It is in use, or gone.
            Err(e) if matches!(e.status, 403 | 404 | 409) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(deleted)
}

/// Forwards the prune to dockerd. Spares twins if it can, since stopped containers refer to them by id.
async fn prune_local(api: &Api, mut request: Request, filters: &Filters) -> Result<Vec<Value>> {
    // dockerd spares only the networks that match every `label!`, so a second one would void the client's.
    if filters.values("label!").is_empty() {
        let mut forwarded = json!({"label!": [overlay_twins::LABEL]});
        for key in ["label", "until"]
            .into_iter()
            .filter(|key| !filters.values(key).is_empty())
        {
            forwarded[key] = filters.values(key).into();
        }
        request.query.set("filters", forwarded);
    }

    let answer = api.dockerd.forward(request).await?.into_json().await?;
    let cluster = api.mirror.last();
    let mut names = answer["NetworksDeleted"].as_array().cloned().unwrap_or_default();
    names.retain(|name| overlay_twins::overlay_named(&cluster, name.as_str().unwrap_or_default()).is_none());
    Ok(names)
}

/// Parses the filter `until` to a Unix time. It holds a time, a date, or an age such as `24h`.
fn parse_until_ms(filters: &Filters) -> Result<u64> {
    let [text, ..] = filters.values("until") else {
        return Ok(u64::MAX);
    };
    // Complete a time without a zone, or a date, to RFC 3339.
    for suffix in ["", "Z", "T00:00:00Z"] {
        if let Ok(nanos) = time::parse(&format!("{text}{suffix}")) {
            return Ok(nanos / NANOS_PER_MS);
        }
    }

    let age = parse_time(text).ok_or_else(|| Error::invalid(format!("invalid filter 'until={text}'")))?;
    Ok(unix_ms().saturating_sub(age))
}
