//! Gets a service's next image to its nodes, before a deployment stops the tasks that it replaces.

use std::collections::BTreeSet;

use cluster::placement::nodes_within_constraints;
use futures_util::future::join_all;
use model::{ApiError, Code, Intent, Name, NodeId, STACK_LABEL, ServiceSpec, intent::Role, pushed_image};
use tokio::time::timeout;

use crate::volumes::{
    leader::Leader,
    target_check::{REQUEST_WAIT, fetch_image},
    transfer::is_lost,
};

/// Enough to show that the image can be pulled, and to bring the service back at once. The other nodes pull later.
const MAX_NODES: usize = 4;

/// Returns whether the pulls have ended. Those that outlast a request go on, and a repeated request joins them.
///
/// Fails only if no node gets the image.
pub async fn pull_ahead(leader: &Leader, name: &Name, spec: &ServiceSpec) -> Result<bool, ApiError> {
    // Without a digest, the image may be a local one that only some nodes have.
    let is_pullable = |image: &String| image.contains('@') || pushed_image::digest(image).is_some();
    let Some(image) = spec.run().image.clone().filter(is_pullable) else {
        return Ok(true);
    };
    let mut nodes = likely_nodes(&leader.intent(), name, spec);
    nodes.retain(|node| !is_lost(leader, *node));
    nodes.truncate(MAX_NODES);

    let leader = leader.clone();
    let spec = spec.clone();
    let pulls = netd_sync::spawn(async move {
        let mut pulls = Vec::new();
        for node in nodes {
            pulls.push(fetch_image(&leader, &spec, &image, node));
        }
        join_all(pulls).await
    });

    let Ok(joined) = timeout(REQUEST_WAIT, pulls).await else {
        return Ok(false);
    };
    let results = joined.map_err(|e| ApiError::internal("pulling an image", e))?;
    if results.iter().any(Result::is_ok) {
        return Ok(true);
    }

    // A node that has just died says nothing about the image.
    let mut errors = results.into_iter().filter_map(Result::err);
    match errors.find(|error| error.about.as_ref().is_some_and(|about| about.kind == "image")) {
        Some(error) => Err(ApiError::new(Code::Conflict, error.message, error.hint)),
        None => Ok(true),
    }
}

/// Returns the service's own nodes, or for a new service or job those of its stack.
fn likely_nodes(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Vec<NodeId> {
    let nodes_of = |service: &Name| {
        intent
            .placements
            .get(service)
            .into_iter()
            .flat_map(|placed| placed.keys().copied())
    };
    let mut nodes = BTreeSet::from_iter(nodes_of(name));
    if nodes.is_empty() {
        for (other, service) in &intent.services {
            if service.spec.labels.get(STACK_LABEL) == spec.labels.get(STACK_LABEL) {
                nodes.extend(nodes_of(other));
            }
        }
        // A worker gets a registry's login only for the services that it runs.
        if spec.run().registry_secret.is_some() {
            nodes.retain(|id| intent.nodes.get(id).is_some_and(|node| node.role == Role::Manager));
        }
    }

    let mut allowed = nodes_within_constraints(intent, name, spec);
    allowed.retain(|node| nodes.contains(node));
    allowed
}
