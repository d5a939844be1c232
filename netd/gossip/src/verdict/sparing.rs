//! Keeps the last backends of a service in use while their nodes are only suspected to have failed.
//!
//! Most faults rest on missing answers alone, and may be wrong. Avoiding such a node is harmless while the service
//! has other backends. Without any, all of its connections would fail for certain, so the node is *spared*.

use std::collections::BTreeMap;

use model::{EndpointState, Name, NodeId};

use crate::facts::{Facts, endpoints_of, is_unwatched, is_usable};

/// Finds the services that have no backend beyond doubt. Lists them in the verdicts of the suspected nodes, and takes
/// their endpoints off the unwatched ones.
///
/// `owners` returns the nodes that may have endpoints of a service.
pub(crate) fn spare_last_backends(facts: &mut Facts, owners: impl Fn(&Name) -> Vec<NodeId>) {
    let mut has_backend_by_service = BTreeMap::new();
    let mut spared = Vec::new();
    let suspected = facts
        .verdicts
        .iter()
        .filter(|(_, verdict)| verdict.fault.is_some_and(|fault| fault.is_inferred()) || !verdict.unwatched.is_empty());
    for endpoint in suspected.flat_map(|(node, _)| endpoints_of(facts, *node)) {
        let Some(service) = &endpoint.row.service else { continue };
        let has_backend = *has_backend_by_service
            .entry(service)
            .or_insert_with(|| has_usable_backend(facts, service, &owners(service)));
        if !has_backend {
            spared.push((endpoint.node, endpoint.id.clone(), service.clone()));
        }
    }

    for (node, endpoint, service) in spared {
        let verdict = facts.verdicts.entry(node).or_default();
        verdict.spared.insert(service);
        verdict.unwatched.remove(&endpoint);
    }
}

/// Whether any of `nodes` has an endpoint of `service` that gets new connections.
fn has_usable_backend(facts: &Facts, service: &Name, nodes: &[NodeId]) -> bool {
    nodes
        .iter()
        .flat_map(|node| endpoints_of(facts, *node))
        .filter(|endpoint| endpoint.row.service.as_ref() == Some(service))
        .filter(|endpoint| endpoint.row.state == EndpointState::Ready && endpoint.row.extras.weight.get() > 0)
        .any(|endpoint| is_usable(facts, endpoint) && !is_unwatched(facts, endpoint))
}
