//! The nodes that the log allows to hold a floating address.

use std::collections::BTreeMap;

use model::{
    Intent, NodeId,
    api::EngineDescription,
    floating::AddressSpec,
    intent::{Availability, ObjectKey},
};

use crate::placement::constraint::{Constraint, ENGINE_LABELS};

/// The availability of each node that meets an address's constraints.
#[derive(Debug, Clone, Default)]
pub struct Eligibility(BTreeMap<NodeId, Availability>);

impl Eligibility {
    pub fn new(intent: &Intent, spec: &AddressSpec) -> Eligibility {
        let parsed = spec.constraints.iter().map(|text| Constraint::parse(text));
        let Ok(constraints) = parsed.collect::<Result<Vec<_>, _>>() else {
            return Eligibility::default();
        };
        let uses_engines = spec.constraints.iter().any(|text| text.contains(ENGINE_LABELS));
        let within = intent.nodes.iter().filter(|(id, node)| {
            let describe = || EngineDescription::of(&intent.record(&ObjectKey::Node(**id)).annotations);
            let engine = uses_engines.then(describe).flatten();
            constraints.iter().all(|c| c.holds(**id, node, engine.as_ref(), false))
        });
        Eligibility(within.map(|(id, node)| (*id, node.availability)).collect())
    }

    /// `None` if the node does not meet the constraints.
    pub(super) fn of(&self, node: NodeId) -> Option<Availability> {
        self.0.get(&node).copied()
    }

    pub fn may_take(&self, node: NodeId) -> bool {
        self.obstacle(node).is_none()
    }

    /// Why a node may not take the address.
    pub fn obstacle(&self, node: NodeId) -> Option<&'static str> {
        match self.of(node) {
            Some(Availability::Active) => None,
            Some(Availability::Pause) => Some("it is paused"),
            Some(Availability::Drain) => Some("it is drained"),
            None => Some("it does not meet the constraints"),
        }
    }
}
