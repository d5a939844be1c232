//! Decides whether a network's name or id means an overlay of the cluster, or a network of the local dockerd.
//!
//! Clients see both in one namespace. dockerd's *twins*, its stand-ins for overlays, count as their overlays.

use std::{sync::Arc, time::Duration};

use model::api::NetworkInfo;
use netd_swarm::{Error, Result, network};
use serde_json::Value;

use crate::{api::Api, dockerd::with_timeout, http::escape, mirror::Cluster, overlay_twins};

/// Overlays do not need dockerd, so their routes go on without it after this time.
pub(super) const DOCKERD_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) enum Found<'a> {
    Overlay(&'a NetworkInfo),
    /// The request is for dockerd, which either has the network or will report that it does not exist.
    Local,
    /// An overlay and a network of dockerd share the name.
    Both,
}

/// Resolves a reference. A whole id wins over a name, and a name over a prefix. A twin's id stands for its overlay.
pub(super) async fn find<'a>(api: &Api, cluster: &'a Cluster, reference: &str) -> Result<Found<'a>> {
    let overlay = network::find(cluster.networks.values(), reference).map(|target| target.info());
    if let Ok(Some(info)) = overlay
        && info.meta.id == reference
    {
        return Ok(Found::Overlay(info));
    }

    let local = inspect_local(api, reference).await;
    let twin = local
        .as_ref()
        .and_then(|local| overlay_twins::overlay_of(cluster, local));
    let visible = local.filter(|local| !overlay_twins::is_hidden(cluster, local));
    if let Some(info) = overlay_twins::overlay_named(cluster, reference).or(twin) {
        let is_shared_name = visible.is_some_and(|local| local["Name"] == reference);
        return Ok(if is_shared_name {
            Found::Both
        } else {
            Found::Overlay(info)
        });
    }
    if visible.is_some() {
        return Ok(Found::Local);
    }

    // Only an inexact match remains, such as a prefix of an overlay's id.
    match overlay {
        Ok(Some(info)) => Ok(Found::Overlay(info)),
        Err(ambiguous) if ambiguous.status != 404 => Err(ambiguous),
        _ => Ok(Found::Local),
    }
}

/// Like [`find`], but refuses a shared name. Returns `None` if the request is for dockerd.
pub(super) async fn find_overlay<'a>(
    api: &Api,
    cluster: &'a Cluster,
    reference: &str,
) -> Result<Option<&'a NetworkInfo>> {
    match find(api, cluster, reference).await? {
        Found::Overlay(info) => Ok(Some(info)),
        Found::Local => Ok(None),
        Found::Both => Err(Error::invalid(format!(
            "network {reference} is ambiguous (2 matches found based on name)"
        ))),
    }
}

/// Inspects a network of dockerd. Returns `None` if there is none, or if dockerd does not answer.
pub(super) async fn inspect_local(api: &Api, reference: &str) -> Option<Value> {
    with_timeout(
        DOCKERD_TIMEOUT,
        api.dockerd.get(&format!("/networks/{}", escape(reference))),
    )
    .await
    .ok()
}

/// Replaces a 404 while the overlays are unknown, since clients would take the network for removed.
pub(super) fn unless_outage(cluster: &Cluster, error: Error) -> Error {
    match cluster.why_networks_unknown() {
        Some(outage) if error.status == 404 => outage.into(),
        _ => error,
    }
}

/// Returns the cluster, or what the mirror has left of it. Never fails, since dockerd's networks must work
/// without netd.
pub(super) async fn cluster(api: &Api) -> Arc<Cluster> {
    api.mirror.member().await.unwrap_or_else(|_| api.mirror.last())
}
