//! Decides whether an update or a move must keep the tasks that serve, because a node is *frozen*.
//!
//! The netd of a frozen node is stopped or locked. Its kernel goes on balancing among the tasks that it last knew, and
//! a new task has another address. So each replaced task costs that node a share of its connections.
//!
//! Updates and moves hold back if that node may send the service connections. The wait ends when the node is back,
//! drained or marked as down.

use model::{
    Intent, Name, NodeId, PublishMode,
    api::NodeHealth,
    https::{PROXY, has_routes},
    intent::{Availability, Service},
};
use netd_gossip::facts::{Facts, endpoints_of};

use crate::view;

/// Returns a frozen node for whose sake no update and no move of `service` may stop a task that serves.
///
/// `has_stream` tells whether a node is connected to the leader.
pub fn find_frozen_node(
    intent: &Intent,
    facts: &Facts,
    name: &Name,
    service: &Service,
    has_stream: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    // The HTTPS proxy has ports of mode `host`, so no node sends clients to the proxy of another.
    if name.as_str() == PROXY || !can_wait(service, intent.leaving.contains_key(name)) {
        return None;
    }

    let mut nodes = intent.nodes.keys().copied();
    nodes.find(|&node| {
        is_in_use(intent, node)
            && may_be_frozen(facts, node, has_stream(node))
            && has_clients(intent, facts, service, node)
    })
}

/// Whether clients can reach the service through `node`: by a published port, by the proxy, or from its networks.
fn has_clients(intent: &Intent, facts: &Facts, service: &Service, node: NodeId) -> bool {
    let has_ingress = service
        .published()
        .places()
        .any(|ports| ports.mode == PublishMode::Ingress);
    let vnis = Vec::from_iter(
        service
            .networks()
            .filter_map(|name| Some(intent.networks.get(name)?.vni)),
    );
    has_ingress
        || endpoints_of(facts, node).any(|endpoint| vnis.contains(&endpoint.row.vni))
        || intent.tasks_on(node).any(|(name, caller, _)| {
            let shares_network = caller
                .networks()
                .any(|network| service.networks().any(|own| own == network));
            shares_network || (name.as_str() == PROXY && has_routes(&service.spec))
        })
}

/// Whether the service has tasks to replace or to move, and that can wait.
///
/// A rollback cannot wait, since it replaces faulty tasks. Neither can a change of networks, which may narrow access.
fn can_wait(service: &Service, has_leaving_slots: bool) -> bool {
    let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.is_moving()) else {
        return has_leaving_slots;
    };
    let keeps_networks = rollout
        .pending
        .iter()
        .all(|group| group.spec.networks == service.spec.networks);
    (has_leaving_slots || !rollout.has_reached_all()) && !rollout.is_rollback() && keeps_networks
}

fn is_in_use(intent: &Intent, node: NodeId) -> bool {
    intent
        .nodes
        .get(&node)
        .is_some_and(|node| !node.down && node.availability != Availability::Drain)
}

fn may_be_frozen(facts: &Facts, node: NodeId, has_stream: bool) -> bool {
    match facts.health.get(&node) {
        Some(NodeHealth::DaemonDown) => true,
        Some(NodeHealth::Down) => false,
        // The stream ends with netd, seconds before gossip has a verdict. A stuck node's netd is known to run.
        // A host that has just died looks the same, and holds the update until gossip or the log says that it is down.
        _ => !has_stream && !view::is_stuck(facts, node),
    }
}
