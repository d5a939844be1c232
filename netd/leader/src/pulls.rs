//! Gets a service's next image to its nodes, before a deployment stops the tasks that it replaces.

use std::collections::{BTreeMap, BTreeSet};

use cluster::placement::nodes_within_constraints;
use futures_util::{StreamExt, stream::FuturesUnordered};
use model::{ApiError, Code, Intent, Name, NodeId, STACK_LABEL, ServiceSpec, intent::Role, pushed_image};
use netd_lifecycle::MemberLocal;
use netd_support::sync::watch;
use tokio::time::{sleep, timeout};

use crate::{
    leading::SharedState,
    volumes::{
        leader::Leader,
        target_check::{REQUEST_WAIT, fetch_image, watch_for_loss},
        transfer::is_lost,
    },
};

/// Enough to show that the image can be pulled, and to bring the service back at once. The other nodes pull later.
pub(crate) const MAX_NODES: usize = 4;

/// Changes once, when the pulls for a service have ended.
type Outcome = watch::Receiver<Result<(), ApiError>>;
/// The outcomes that no client has received yet, by nodes and image.
type Pulls = BTreeMap<(Vec<NodeId>, String), Outcome>;

static PULLS: MemberLocal<SharedState<Pulls>> = MemberLocal::new();

/// Returns whether the pulls have ended. Those that outlast a request go on, and a repeated request joins them.
///
/// Fails only if no node gets the image.
pub async fn pull_ahead(leader: &Leader, mut nodes: Vec<NodeId>, spec: &ServiceSpec) -> Result<bool, ApiError> {
    // Without a digest, the image may be a local one that only some nodes have.
    let is_pullable = |image: &String| image.contains('@') || pushed_image::digest(image).is_some();
    let Some(image) = spec.run().image.clone().filter(is_pullable) else {
        return Ok(true);
    };

    let shared = PULLS.get(&leader.member);
    nodes.retain(|node| !is_lost(leader, *node));
    nodes.truncate(MAX_NODES);
    let key = (nodes.clone(), image.clone());
    let mut outcome = {
        let mut pulls = shared.lock();
        // An outcome expires with its sender.
        pulls.retain(|_, outcome| outcome.has_changed().is_ok());
        let start = || start_pulls(leader.clone(), nodes, spec.clone(), image);
        pulls.entry(key.clone()).or_insert_with(start).clone()
    };

    let Ok(ended) = timeout(REQUEST_WAIT, outcome.changed()).await else {
        return Ok(false);
    };
    shared.lock().remove(&key);
    ended.map_err(|e| ApiError::internal("pulling an image", e))?;
    let result = (*outcome.borrow()).clone();
    // A change of leader abandons the pulls. The client then asks the new one.
    result.map(|()| leader.manager.leads())
}

fn start_pulls(leader: Leader, nodes: Vec<NodeId>, spec: ServiceSpec, image: String) -> Outcome {
    let (sender, outcome) = watch::channel(Ok(()));
    netd_support::sync::spawn(async move {
        let mut pulls = FuturesUnordered::new();
        for node in nodes {
            pulls.push(pull_on(&leader, &spec, &image, node));
        }

        let mut results = Vec::new();
        while !results.iter().any(Result::is_ok) {
            let Some(result) = pulls.next().await else { break };
            results.push(result);
        }
        // Once a node has the image, a slow one must not hold up the deployment. It pulls again when its task starts.
        let _ = timeout(REQUEST_WAIT, pulls.count()).await;

        sender.send_modify(|outcome| *outcome = judge_pulls(results));
        // The client may be between two requests. A later deployment must try again, perhaps with a new login.
        sleep(REQUEST_WAIT).await;
    });
    outcome
}

async fn pull_on(leader: &Leader, spec: &ServiceSpec, image: &str, node: NodeId) -> Result<(), ApiError> {
    tokio::select! {
        result = fetch_image(leader, spec, image, node) => result,
        why = watch_for_loss(leader, node) => Err(ApiError::new(Code::Unavailable, why, "netctl node ls")),
    }
}

/// Fails if no node has got the image, and one blames the image. A node that has just died says nothing about it.
fn judge_pulls(results: Vec<Result<(), ApiError>>) -> Result<(), ApiError> {
    if results.iter().any(Result::is_ok) {
        return Ok(());
    }

    let mut errors = results.into_iter().filter_map(Result::err);
    match errors.find(|error| error.about.as_ref().is_some_and(|about| about.kind == "image")) {
        Some(error) => Err(ApiError::new(Code::Conflict, error.message, error.hint)),
        None => Ok(()),
    }
}

/// Returns the service's own nodes, or for a new service or job those of its stack.
pub fn likely_nodes(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Vec<NodeId> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_image_that_no_node_gets_fails_the_deployment() {
        let dead = ApiError::new(Code::Unavailable, "n2 went down", "netctl node ls");
        let denied = ApiError::new(Code::Unavailable, "denied", "docker login").about("image", "web");
        for (results, fails) in [
            (vec![], false),
            (vec![Err(dead.clone())], false),
            (vec![Err(denied.clone()), Ok(())], false),
            (vec![Err(dead), Err(denied)], true),
        ] {
            assert_eq!(judge_pulls(results.clone()).is_err(), fails, "{results:?}");
        }
    }
}
