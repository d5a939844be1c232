//! Builders for the tests of the controllers' decisions.

use model::{
    Intent, NodeId,
    intent::{Placed, Rollout, RolloutState, Service},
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
