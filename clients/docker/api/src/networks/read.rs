//! Serves `GET /networks` and `GET /networks/NAME` from the cluster's overlays and the local dockerd's networks.

use std::sync::Arc;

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
    dockerd::with_timeout,
    http::{Answer, Request, Response},
    mirror::Cluster,
    overlay_twins,
};

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    let filters = Filters::parse(request.query.text("filters"), FILTERS)?;
    let cluster = lookup::cluster(api).await;

    // While netd is down, a mixed list still shows dockerd's networks. An empty list of overlays would mislead.
    let only_overlays = filters.values("scope") == ["swarm"] || filters.values("driver") == ["overlay"];
    if only_overlays && let Some(outage) = cluster.why_networks_unknown() {
        return Err(outage.into());
    }
    // The cache does not notice which networks services use, so it cannot serve the filter `dangling`.
    if filters.values("scope") == ["swarm"] && filters.values("dangling").is_empty() {
        return list_overlays_cached(api, cluster, filters);
    }

    let mut networks = render_overlays(&cluster, &filters)?;
    if filters.exact("scope", "local") || filters.exact("scope", "global") {
        networks.extend(list_local(api, &cluster, request).await?);
    }
    Ok(Response::ok(&networks))
}

/// Lists dockerd's networks, without those that are hidden from clients.
async fn list_local(api: &Api, cluster: &Cluster, request: Request) -> Result<Vec<Value>> {
    let response = match with_timeout(DOCKERD_TIMEOUT, api.dockerd.forward(request)).await {
        Ok(response) => response,
        // `docker stack deploy` lists the networks, and must work on a manager without dockerd.
        Err(_) if cluster.is_member() => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };

    let mut networks: Vec<Value> = serde_json::from_value(response.into_json().await?).unwrap_or_default();
    networks.retain(|network| !overlay_twins::is_hidden(cluster, network));
    Ok(networks)
}

/// Lists only the overlays, and reuses the last response if nothing has changed. Traefik asks for this at each poll.
fn list_overlays_cached(api: &Api, cluster: Arc<Cluster>, filters: Filters) -> Answer {
    let cached = api
        .overlays
        .get(|(old_filters, old_cluster)| *old_filters == filters && old_cluster.has_same_overlays(&cluster));
    let json = match cached {
        Some(json) => json,
        None => format!("{}\n", Value::from(render_overlays(&cluster, &filters)?)).into(),
    };

    let json = api.overlays.set((filters, cluster), json);
    Ok(Response::bytes(200, "application/json", json))
}

fn render_overlays(cluster: &Cluster, filters: &Filters) -> Result<Vec<Value>> {
    let dangling = match filters.values("dangling").join(",").as_str() {
        "" => None,
        "true" | "1" => Some(true),
        "false" | "0" => Some(false),
        other => return Err(Error::invalid(format!("invalid filter 'dangling={other}'"))),
    };
    let admits_overlays = filters.exact("scope", "swarm") && filters.exact("type", "custom");
    if !admits_overlays {
        return Ok(Vec::new());
    }

    let matches_name = matcher(filters.values("name"));
    let matches_id = matcher(filters.values("id"));
    let mut overlays: Vec<_> = cluster
        .networks
        .values()
        .filter(|info| matches_name(network::name(info)) && matches_id(&info.meta.id))
        .filter(|info| filters.labels("label", &info.labels) && filters.exact("driver", &network::driver(info)))
        .collect();
    if let Some(wants_unused) = dangling {
        let used = endpoints::networks_in_use(cluster);
        overlays.retain(|info| used.contains(&info.network.vni) != wants_unused);
    }

    Ok(overlays
        .into_iter()
        .map(|info| endpoints::render_with_peers(cluster, info))
        .collect())
}

/// Builds the test for the filter `name` or `id`. dockerd reads them as regular expressions, and skips malformed ones.
fn matcher(patterns: &[String]) -> impl Fn(&str) -> bool {
    let compiled: Vec<Regex> = patterns.iter().filter_map(|pattern| Regex::new(pattern).ok()).collect();
    move |text| patterns.is_empty() || compiled.iter().any(|pattern| pattern.is_match(text))
}

pub(crate) async fn inspect(api: &Api, request: Request, reference: &str) -> Answer {
    let cluster = lookup::cluster(api).await;
    let answer = inspect_in(api, &cluster, request, reference).await;
    answer.map_err(|e| lookup::unless_outage(&cluster, e))
}

async fn inspect_in(api: &Api, cluster: &Cluster, request: Request, reference: &str) -> Answer {
    let scope = request.query.text("scope");
    let overlay = if scope == "swarm" || [network::HOST_ID, network::BRIDGE_ID].contains(&reference) {
        let target = network::find(cluster.networks.values(), reference)?;
        if target.info().is_none() {
            // Swarm's predefined `host` or `bridge`, which has no details.
            return Ok(Response::ok(&target.to_docker()));
        }
        target.info()
    } else if scope.is_empty() {
        lookup::find_overlay(api, cluster, reference).await?
    } else {
        None
    };
    if let Some(info) = overlay {
        let verbose = request.query.flag("verbose");
        return Ok(Response::ok(&render_details(api, cluster, info, verbose).await));
    }

    let local = api.dockerd.forward(request).await?.into_json().await?;
    if overlay_twins::is_hidden(cluster, &local) {
        Err(Error::not_found("network", reference))
    } else {
        Ok(Response::ok(&local))
    }
}

async fn render_details(api: &Api, cluster: &Cluster, info: &NetworkInfo, verbose: bool) -> Value {
    let mut answer = endpoints::render_with_peers(cluster, info);
    // An overlay exists without dockerd. If that does not answer, the overlay is shown without containers.
    let members = with_timeout(DOCKERD_TIMEOUT, containers::members(api, info)).await;
    answer["Containers"] = members.unwrap_or_default().into();
    if verbose {
        answer["Services"] = endpoints::services(cluster, info).into();
    }
    answer
}
