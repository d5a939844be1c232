//! Decides whether a name or an id means an overlay or a network of dockerd.

use std::{sync::Arc, time::Duration};

use model::api::NetworkInfo;
use netd_swarm::{Error, Result, network};
use serde_json::Value;

use crate::{api::Api, dockerd::within, http::escape, mirror::Cluster, overlay_twins};

/// Overlays do not need dockerd, so their routes go on without it after this time.
pub(super) const DOCKERD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum Found<'a> {
    Overlay(&'a NetworkInfo),
    /// dockerd has the network, or reports that nobody has it.
    Local,
    /// An overlay and a network of dockerd share the name.
    Both,
}

/// A whole id wins over a name, and a name over a prefix. A twin's id stands for its overlay.
pub(super) async fn find<'a>(api: &Api, cluster: &'a Cluster, term: &str) -> Result<Found<'a>> {
    let overlay = network::find(cluster.networks.values(), term).map(|target| target.info());
    if let Ok(Some(info)) = overlay
        && info.meta.id == term
    {
        return Ok(Found::Overlay(info));
    }
    let local = local(api, term).await;
    let twin = local
        .as_ref()
        .and_then(|local| overlay_twins::overlay_of(cluster, local));
    let visible = local.filter(|local| !overlay_twins::is_hidden(cluster, local));
    Ok(
        match (overlay_twins::overlay_named(cluster, term).or(twin), visible, overlay) {
            (Some(_), Some(local), _) if local["Name"] == term => Found::Both,
            (Some(info), _, _) | (None, None, Ok(Some(info))) => Found::Overlay(info),
            (None, None, Err(ambiguous)) if ambiguous.status != 404 => return Err(ambiguous),
            _ => Found::Local,
        },
    )
}

/// Like [`find`], but refuses a shared name.
pub(super) async fn overlay<'a>(api: &Api, cluster: &'a Cluster, term: &str) -> Result<Option<&'a NetworkInfo>> {
    match find(api, cluster, term).await? {
        Found::Overlay(info) => Ok(Some(info)),
        Found::Local => Ok(None),
        Found::Both => Err(Error::invalid(format!(
            "network {term} is ambiguous (2 matches found based on name)"
        ))),
    }
}

/// `None` also without dockerd, since overlays do not need it.
pub(super) async fn local(api: &Api, term: &str) -> Option<Value> {
    within(DOCKERD_TIMEOUT, api.dockerd.get(&format!("/networks/{}", escape(term))))
        .await
        .ok()
}

/// Replaces a 404 while the overlays are unknown, since clients would take the network for removed.
pub(super) fn unless_outage(cluster: &Cluster, error: Error) -> Error {
    cluster
        .why_networks_unknown()
        .filter(|_| error.status == 404)
        .map_or(error, Error::from)
}

/// The cluster, or what is left of it in the mirror: dockerd's networks need neither netd nor a cluster.
pub(super) async fn cluster(api: &Api) -> Arc<Cluster> {
    api.mirror.member().await.unwrap_or_else(|_| api.mirror.last())
}
