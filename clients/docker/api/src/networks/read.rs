//! `GET /networks` and `GET /networks/NAME`

use model::api::NetworkInfo;
use netd_swarm::{Error, Filters, Result, network};
use regex_lite::Regex;
use serde_json::Value;

use super::{
    containers, endpoints,
    lookup::{self, DOCKERD_TIMEOUT},
};
use crate::{
    api::Api,
    dockerd::within,
    http::{Answer, Request, Response},
    mirror::Cluster,
    overlay_twins,
};

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    let filters = Filters::parse(request.query.text("filters"), FILTERS)?;
    let cluster = lookup::cluster(api).await;
    let only_overlays = filters.values("scope") == ["swarm"] || filters.values("driver") == ["overlay"];
    if let Some(outage) = cluster.why_networks_unknown().filter(|_| only_overlays) {
        return Err(outage.into());
    }
    // Traefik asks this at each poll.
    if filters.values("scope") == ["swarm"] && filters.values("dangling").is_empty() {
        let json = match api
            .overlays
            .get(|(asked, then)| *asked == filters && then.has_same_overlays(&cluster))
        {
            Some(json) => json,
            None => format!("{}\n", Value::from(overlays(&cluster, &filters)?)).into(),
        };
        return Ok(Response::bytes(
            200,
            "application/json",
            api.overlays.set((filters, cluster), json),
        ));
    }
    let mut all = overlays(&cluster, &filters)?;
    if filters.exact("scope", "local") || filters.exact("scope", "global") {
        match within(DOCKERD_TIMEOUT, api.dockerd.forward(request)).await {
            Ok(answer) => {
                let local: Vec<Value> = serde_json::from_value(answer.into_json().await?).unwrap_or_default();
                all.extend(
                    local
                        .into_iter()
                        .filter(|local| !overlay_twins::is_hidden(&cluster, local)),
                );
            }
            // A manager without dockerd still deploys stacks.
            Err(_) if cluster.is_member() => {}
            Err(e) => return Err(e),
        }
    }
    Ok(Response::ok(&all))
}

fn overlays(cluster: &Cluster, filters: &Filters) -> Result<Vec<Value>> {
    let dangling = match filters.values("dangling").join(",").as_str() {
        "" => None,
        "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        other => return Err(Error::invalid(format!("invalid filter 'dangling={other}'"))),
    };
    if !(filters.exact("scope", "swarm") && filters.exact("type", "custom")) {
        return Ok(Vec::new());
    }
    let used = dangling
        .map(|_| endpoints::networks_in_use(cluster))
        .unwrap_or_default();
    let (name, id) = (matcher(filters.values("name")), matcher(filters.values("id")));
    let all = cluster.networks.values();
    Ok(all
        .filter(|info| name(network::name(info)) && id(&info.meta.id) && filters.labels("label", &info.labels))
        .filter(|info| filters.exact("driver", &network::driver(info)))
        .filter(|info| dangling != Some(used.contains(&info.network.vni)))
        .map(endpoints::with_peers(cluster))
        .collect())
}

/// dockerd reads these filters as regular expressions, and skips malformed ones.
fn matcher(patterns: &[String]) -> impl Fn(&str) -> bool {
    let compiled: Vec<Regex> = patterns.iter().filter_map(|pattern| Regex::new(pattern).ok()).collect();
    move |text| patterns.is_empty() || compiled.iter().any(|pattern| pattern.is_match(text))
}

pub(crate) async fn inspect(api: &Api, request: Request, term: &str) -> Answer {
    let cluster = lookup::cluster(api).await;
    let answer = inspect_in(api, &cluster, request, term).await;
    answer.map_err(|e| lookup::unless_outage(&cluster, e))
}

async fn inspect_in(api: &Api, cluster: &Cluster, request: Request, term: &str) -> Answer {
    let scope = request.query.text("scope");
    let overlay = if scope == "swarm" || [network::HOST_ID, network::BRIDGE_ID].contains(&term) {
        let target = network::find(cluster.networks.values(), term)?;
        if target.info().is_none() {
            return Ok(Response::ok(&target.to_docker()));
        }
        target.info()
    } else if scope.is_empty() {
        lookup::overlay(api, cluster, term).await?
    } else {
        None
    };
    if let Some(info) = overlay {
        let verbose = request.query.flag("verbose");
        return Ok(Response::ok(&details(api, cluster, info, verbose).await));
    }
    let local = api.dockerd.forward(request).await?.into_json().await?;
    match overlay_twins::is_hidden(cluster, &local) {
        true => Err(Error::not_found("network", term)),
        false => Ok(Response::ok(&local)),
    }
}

async fn details(api: &Api, cluster: &Cluster, info: &NetworkInfo, verbose: bool) -> Value {
    let mut answer = endpoints::with_peers(cluster)(info);
    let members = within(DOCKERD_TIMEOUT, containers::members(api, info)).await;
    answer["Containers"] = members.unwrap_or_default().into();
    if verbose {
        answer["Services"] = endpoints::services(cluster, info).into();
    }
    answer
}
