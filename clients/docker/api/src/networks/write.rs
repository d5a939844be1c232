//! Creates, removes and prunes networks.

use std::collections::BTreeMap;

use model::{api::NetworkInfo, units::parse_time};
use netd_swarm::{Error, Filters, Result, json::field, network, time};
use netd_util::clock::unix_ms;
use serde_json::{Value, json};

use super::{endpoints, lookup};
use crate::{
    api::Api,
    dockerd::within,
    http::{Answer, Request, Response, escape},
    mirror::Kind,
    overlay_twins,
};

pub(crate) async fn create(api: &Api, mut request: Request) -> Answer {
    let body = request.json().await?;
    let name = field(&body, "Name").as_str().unwrap_or_default();
    let exists = || Error::new(409, format!("network with name {name} already exists"));
    let cluster = lookup::cluster(api).await;
    if overlay_twins::overlay_named(&cluster, name).is_some() && field(&body, "Driver") != "netd" {
        return Err(exists());
    }
    let of_cluster = field(&body, "Driver") == "overlay" || field(&body, "Scope") == "swarm";
    if !of_cluster {
        return api.dockerd.forward(request).await;
    }
    if field(&body, "ConfigOnly") == true {
        // Such a network is local and has no driver, but dockerd refuses the word overlay outside a swarm.
        let mut local = body.as_object().cloned().unwrap_or_default();
        local.retain(|key, _| !key.eq_ignore_ascii_case("Driver"));
        return api.dockerd.forward(request.with_json(&local.into())).await;
    }
    api.mirror.manager().await.map_err(forbidden_outside_managers)?;
    let local = lookup::local(api, name).await.unwrap_or_default();
    if local["Name"] == name
        && local["Scope"] == "local"
        && local["Driver"] != "netd"
        && overlay_twins::owner(&local).is_none()
    {
        return Err(exists());
    }
    check_driver(api, &body).await?;
    let created = network::create(&api.netd, &body).await?;
    api.mirror.sync(&[Kind::Networks]).await;
    let answer = json!({"Id": created.id, "Warning": created.warnings.join("\n")});
    Ok(Response::json(201, &answer))
}

/// Checks a local driver and its configuration network on this node, unless dockerd is away.
async fn check_driver(api: &Api, body: &Value) -> Result<()> {
    let driver = field(body, "Driver").as_str().unwrap_or_default();
    if matches!(driver, "" | "overlay") {
        return Ok(());
    }
    let Ok(info) = within(lookup::DOCKERD_TIMEOUT, api.dockerd.get("/info")).await else {
        return Ok(());
    };
    let mut drivers = info["Plugins"]["Network"].as_array().into_iter().flatten();
    if !drivers.any(|known| known == driver || *known == format!("{driver}:latest")) {
        return Err(Error::new(404, format!("plugin {driver:?} not found")));
    }
    let config = field(field(body, "ConfigFrom"), "Network").as_str().unwrap_or_default();
    if !config.is_empty() && lookup::local(api, config).await.unwrap_or_default()["ConfigOnly"] != true {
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

pub(crate) async fn remove(api: &Api, request: Request, term: &str) -> Answer {
    let cluster = lookup::cluster(api).await;
    let Some(info) = lookup::overlay(api, &cluster, term).await? else {
        let local = api.dockerd.get(&format!("/networks/{}", escape(term))).await;
        if local.map_err(|e| lookup::unless_outage(&cluster, e))?["Scope"] == "swarm" {
            return Err(lookup::unless_outage(&cluster, Error::not_found("network", term)));
        }
        return api.dockerd.forward(request).await;
    };
    api.mirror.manager().await?;
    network::remove(&api.netd, info).await?;
    after_removal(api).await;
    Ok(Response::empty(204))
}

/// Frees the name in dockerd before the answer. `overlay_twins::keep_swept` repeats a sweep that fails.
async fn after_removal(api: &Api) {
    api.mirror.sync(&[Kind::Networks]).await;
    let _ = within(lookup::DOCKERD_TIMEOUT, overlay_twins::sweep(&api.dockerd, &api.mirror)).await;
}

pub(crate) async fn prune(api: &Api, request: Request) -> Answer {
    let filters = Filters::parse(request.query.text("filters"), &["label", "label!", "until"])?;
    let until = until_ms(&filters)?;
    let mut deleted = match list_local(api, json!({"scope": ["swarm"]})).await?.is_empty() {
        true => prune_local(api, request, &filters).await?,
        false => prune_singly(api, &filters, until).await?,
    };
    if api.mirror.manager().await.is_ok() {
        let cluster = api
            .mirror
            .sync(&[Kind::Networks, Kind::Services, Kind::Endpoints])
            .await;
        let used = endpoints::networks_in_use(&cluster);
        let unused = |info: &&NetworkInfo| !used.contains(&info.network.vni) && info.meta.created_ms <= until;
        let unused: Vec<_> = cluster.networks.values().filter(unused).collect();
        for info in unused {
            if is_spared(&filters, &info.labels) {
                continue;
            }
            match network::remove(&api.netd, info).await {
                Ok(()) => deleted.push(network::name(info).into()),
                // Another client has begun to use it, or has removed it.
                Err(e) if matches!(e.status, 400 | 404) => {}
                Err(e) => return Err(e),
            }
        }
        after_removal(api).await;
    }
    Ok(Response::ok(&json!({"NetworksDeleted": deleted})))
}

fn is_spared(filters: &Filters, labels: &BTreeMap<String, String>) -> bool {
    !filters.labels("label", labels) || (!filters.values("label!").is_empty() && filters.labels("label!", labels))
}

async fn list_local(api: &Api, filters: Value) -> Result<Vec<Value>> {
    let target = format!("/networks?filters={}", escape(&filters.to_string()));
    Ok(serde_json::from_value(api.dockerd.get(&target).await?).unwrap_or_default())
}

/// dockerd's own prune would take the overlays of its swarm too.
async fn prune_singly(api: &Api, filters: &Filters, until_ms: u64) -> Result<Vec<Value>> {
    let (cluster, mut deleted) = (api.mirror.last(), Vec::new());
    for local in list_local(api, json!({"type": ["custom"]})).await? {
        let text = |key: &str| local[key].as_str().unwrap_or_default();
        let labels = serde_json::from_value(local["Labels"].clone()).unwrap_or_default();
        let is_old = time::parse(text("Created")).is_ok_and(|nanos| nanos / 1_000_000 <= until_ms);
        if !is_old
            || local["ConfigOnly"] == true
            || overlay_twins::is_hidden(&cluster, &local)
            || is_spared(filters, &labels)
        {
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

/// Spares twins if it can, since stopped containers refer to them by id.
async fn prune_local(api: &Api, mut request: Request, filters: &Filters) -> Result<Vec<Value>> {
    // dockerd spares only the networks that match every `label!`, so a second one would void the client's.
    if filters.values("label!").is_empty() {
        let mut all = json!({"label!": [overlay_twins::LABEL]});
        for key in ["label", "until"]
            .into_iter()
            .filter(|key| !filters.values(key).is_empty())
        {
            all[key] = filters.values(key).into();
        }
        request.query.set("filters", all);
    }
    let answer = api.dockerd.forward(request).await?.into_json().await?;
    let cluster = api.mirror.last();
    let mut names = answer["NetworksDeleted"].as_array().cloned().unwrap_or_default();
    names.retain(|name| overlay_twins::overlay_named(&cluster, name.as_str().unwrap_or_default()).is_none());
    Ok(names)
}

/// The filter `until` holds a time, a date, or an age such as `24h`.
fn until_ms(filters: &Filters) -> Result<u64> {
    let [text, ..] = filters.values("until") else {
        return Ok(u64::MAX);
    };
    let completed = ["", "Z", "T00:00:00Z"].map(|rest| time::parse(&format!("{text}{rest}")));
    if let Some(nanos) = completed.into_iter().flatten().next() {
        return Ok(nanos / 1_000_000);
    }
    let age = parse_time(text).ok_or_else(|| Error::invalid(format!("invalid filter 'until={text}'")))?;
    Ok(unix_ms().saturating_sub(age))
}
