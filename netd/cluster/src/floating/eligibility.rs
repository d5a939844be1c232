//! Evaluates which nodes may hold a floating address, a virtual IP that moves between nodes.
//!
//! An address has placement constraints like those of a service. A node may take it if it meets them, and is
//! neither paused nor drained.

use std::collections::BTreeMap;

use model::{
    Intent, NodeId,
    api::EngineDescription,
    floating::AddressSpec,
    intent::{Availability, ObjectKey},
};

use crate::placement::constraint::{Constraint, ENGINE_LABELS};

/// The obstacle of a node that the address's constraints exclude.
pub(super) const UNMET_CONSTRAINTS: &str = "it does not meet the constraints";

/// The availability of each node that meets an address's constraints.
#[derive(Debug, Clone, Default)]
pub struct Eligibility(BTreeMap<NodeId, Availability>);

impl Eligibility {
    /// Evaluates the constraints of `spec` for all nodes. If one does not parse, no node is eligible.
    pub fn new(intent: &Intent, spec: &AddressSpec) -> Eligibility {
        Eligibility::for_constraints(intent, &spec.constraints)
    }

    pub(super) fn for_constraints(intent: &Intent, texts: &[String]) -> Eligibility {
        let parsed = texts.iter().map(|text| Constraint::parse(text));
        let Ok(constraints) = parsed.collect::<Result<Vec<_>, _>>() else {
            return Eligibility::default();
        };

        let uses_engines = texts.iter().any(|text| text.contains(ENGINE_LABELS));
        let matching = intent.nodes.iter().filter(|(id, node)| {
            let engine = if uses_engines {
                EngineDescription::of(&intent.record(&ObjectKey::Node(**id)).annotations)
            } else {
                None
            };
            constraints
                .iter()
                .all(|constraint| constraint.holds(**id, node, engine.as_ref(), false))
        });
        Eligibility(matching.map(|(id, node)| (*id, node.availability)).collect())
    }

    /// Returns the availability of a node, or `None` if it does not meet the constraints.
    pub(super) fn availability(&self, node: NodeId) -> Option<Availability> {
        self.0.get(&node).copied()
    }

    /// Whether a node meets the constraints, and is neither paused nor drained.
    pub fn may_take(&self, node: NodeId) -> bool {
        self.availability(node) == Some(Availability::Active)
    }

    /// Why a node may not take the address.
    pub fn obstacle(&self, node: NodeId) -> Option<&'static str> {
        match self.availability(node) {
            Some(Availability::Active) => None,
            Some(Availability::Pause) => Some("it is paused"),
            Some(Availability::Drain) => Some("it is drained"),
            None => Some(UNMET_CONSTRAINTS),
        }
    }
}
