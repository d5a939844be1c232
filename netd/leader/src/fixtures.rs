//! Builders for the tests of the controllers' decisions.

use model::{
    Intent, NodeId,
    intent::{Availability, Node, Placed, Role, Rollout, RolloutState, Service},
};

/// Returns an intent with one service, which has slot N on each node N of `nodes`.
pub(crate) fn intent_with(name: &str, service: &Service, nodes: &[u32]) -> Intent {
    let mut placed = Placed::new();
    for &node in nodes {
        placed.insert(NodeId(node.into()), [node].into_iter().collect());
    }

    let mut intent = Intent::default();
    intent.services.insert(name.parse().unwrap(), service.clone());
    intent.placements.insert(name.parse().unwrap(), placed.into());
    intent
}

pub(crate) fn rollout(state: RolloutState) -> Rollout {
    Rollout {
        state,
        pending: Vec::new(),
        surge: Default::default(),
        message: String::new(),
    }
}

/// Adds an active worker with the host name `hN` for each N of `nodes`.
pub(crate) fn add_workers(intent: &mut Intent, nodes: &[u32]) {
    for &id in nodes {
        let node = Node {
            hostname: format!("h{id}"),
            role: Role::Worker,
            availability: Availability::Active,
            key: Vec::new(),
            down: false,
            rpc: None,
            raft: None,
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        intent.nodes.insert(NodeId(id.into()), node);
    }
}

pub(crate) fn service_with_image(image: &str) -> Service {
    let mut service = Service::default();
    service.spec.run.get_or_insert_default().image = Some(image.to_owned());
    service
}
