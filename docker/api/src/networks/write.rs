//! Creates, removes and prunes networks.

use std::time::{SystemTime, UNIX_EPOCH};

use model::{api::NetworkInfo, units::parse_time};
use netd_swarm::{Error, Filters, Result, json::field, network, time};
use serde_json::{Value, json};

use super::{endpoints, lookup};
use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::Kind,
    twins,
};

pub(crate) async fn create(api: &Api, mut request: Request) -> Answer {
    let body = request.json().await?;
    let name = field(&body, "Name").as_str().unwrap_or_default();
    let exists = || Error::new(409, format!("network with name {name} already exists"));
    let cluster = lookup::cluster(api).await;
    if twins::overlay_named(&cluster, name).is_some() && field(&body, "Driver") != "netd" {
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
    if local["Name"] == name && local["Scope"] == "local" && local["Driver"] != "netd" {
        return Err(exists());
    }
    let created = network::create(&api.netd, &body).await?;
    api.mirror.sync(&[Kind::Networks]).await;
    let answer = json!({"Id": created.id, "Warning": created.warnings.join("\n")});
    Ok(Response::json(201, &answer))
}

fn forbidden_outside_managers(error: Error) -> Error {
    if error.message == Error::worker().message {
        let text = "Cannot create a multi-host network from a worker node. \
            Please create the network from a manager node.";
        Error::new(403, text)
    } else if error.message == Error::no_swarm().message {
        Error::new(403, error)
    } else {
        error
    }
}

pub(crate) async fn remove(api: &Api, request: Request, term: &str) -> Answer {
    let cluster = lookup::cluster(api).await;
    let Some(info) = lookup::overlay(api, &cluster, term).await? else {
        return api.dockerd.forward(request).await;
    };
    api.mirror.manager().await?;
    network::remove(&api.netd, info).await?;
    after_removal(api).await;
    Ok(Response::empty(204))
}

/// Frees the name in dockerd before the answer. `twins::keep_swept` repeats a sweep that fails.
async fn after_removal(api: &Api) {
    api.mirror.sync(&[Kind::Networks]).await;
    let _ = twins::sweep(&api.dockerd, &api.mirror).await;
}

pub(crate) async fn prune(api: &Api, request: Request) -> Answer {
    let filters = Filters::parse(request.query.text("filters"), &["label", "label!", "until"])?;
    let until = until_ms(&filters)?;
    let mut deleted = prune_local(api, request, &filters).await?;
    if api.mirror.manager().await.is_ok() {
        let cluster = api
            .mirror
            .sync(&[Kind::Networks, Kind::Services, Kind::Endpoints])
            .await;
        let used = endpoints::networks_in_use(&cluster);
        let unused = |info: &&NetworkInfo| !used.contains(&info.network.vni) && info.meta.created_ms <= until;
        let unused: Vec<_> = cluster.networks.values().filter(unused).collect();
        for info in unused {
            let spared = !filters.values("label!").is_empty() && filters.labels("label!", &info.labels);
            if spared || !filters.labels("label", &info.labels) {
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

/// Spares twins if it can, since stopped containers refer to them by id.
async fn prune_local(api: &Api, mut request: Request, filters: &Filters) -> Result<Vec<Value>> {
    // dockerd spares only the networks that match every `label!`, so a second one would void the client's.
    if filters.values("label!").is_empty() {
        let mut all = json!({"label!": [twins::LABEL]});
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
    names.retain(|name| twins::overlay_named(&cluster, name.as_str().unwrap_or_default()).is_none());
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
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok((now.as_millis() as u64).saturating_sub(age))
}
