//! Keeps the last backends of a service in use while their nodes are only suspected to have failed.
//!
//! Most faults rest on missing answers alone, and may be wrong. Avoiding such a node is harmless while the service
//! has other backends. Without any, all of its connections would fail for certain, so the node is *spared*.

use std::collections::BTreeMap;

use model::{EndpointId, EndpointState, Name, NodeId, verdict::Verdict};

use crate::facts::{EndpointFact, Facts, endpoints_of, is_unwatched, is_usable};

/// Lists in each suspected node's verdict the services that have no other backend. Likewise, a service that has only
/// unwatched backends left goes on using them.
///
/// `owners` returns the nodes that may have endpoints of a service.
pub(crate) fn spare_last_backends(facts: &mut Facts, owners: impl Fn(&Name) -> Vec<NodeId>) {
    let is_suspected = |verdict: &Verdict| verdict.fault.is_some_and(|fault| fault.is_inferred());
    for (node, _, service) in find_last_backends(facts, &owners, is_suspected, is_usable) {
        facts.verdicts.entry(node).or_default().spared.insert(service);
    }

    let has_unwatched = |verdict: &Verdict| !verdict.unwatched.is_empty();
    let is_watched =
        |facts: &Facts, endpoint: EndpointFact<'_>| is_usable(facts, endpoint) && !is_unwatched(facts, endpoint);
    for (node, endpoint, _) in find_last_backends(facts, &owners, has_unwatched, is_watched) {
        facts.verdicts.entry(node).or_default().unwatched.remove(&endpoint);
    }
}

/// Returns the node, id and service of each endpoint on a node that `is_doubted`, if no ready backend of its service
/// `can_replace` it.
fn find_last_backends(
    facts: &Facts,
    owners: impl Fn(&Name) -> Vec<NodeId>,
    is_doubted: impl Fn(&Verdict) -> bool,
    can_replace: impl Fn(&Facts, EndpointFact<'_>) -> bool,
) -> Vec<(NodeId, EndpointId, Name)> {
    let has_replacement = |service: &Name| {
        owners(service)
            .into_iter()
            .flat_map(|node| endpoints_of(facts, node))
            .filter(|endpoint| endpoint.row.service.as_ref() == Some(service))
            .filter(|endpoint| endpoint.row.state == EndpointState::Ready && endpoint.row.extras.weight.get() > 0)
            .any(|endpoint| can_replace(facts, endpoint))
    };

    let mut replaceable = BTreeMap::new();
    let mut last = Vec::new();
    let doubted = facts.verdicts.iter().filter(|(_, verdict)| is_doubted(verdict));
    for endpoint in doubted.flat_map(|(node, _)| endpoints_of(facts, *node)) {
        let Some(service) = &endpoint.row.service else { continue };
        if !*replaceable.entry(service).or_insert_with(|| has_replacement(service)) {
            last.push((endpoint.node, endpoint.id.clone(), service.clone()));
        }
    }
    last
}
