//! The operations of a random walk.

use std::fmt;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::feature::{CLUSTER_GROUPS, Feature, Features, SERVICE_GROUPS};
use super::{GATEWAY, Random, Recipe, SERVICES};
use crate::spec::{Node, ServiceId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Create(ServiceId, Features),
    Remove(ServiceId),
    Change(ServiceId, Feature),
    Set(Feature),
    Drain(Node),
    Activate(Node),
    /// Kills netd with SIGKILL, and starts it again.
    KillDaemon(Node),
}

/// What a walk has asked for so far.
#[derive(Debug, Clone, Default)]
pub struct Walk {
    pub recipe: Recipe,
    /// At most one node is drained, so that two tasks with ports of mode host always have a place.
    pub drained: Option<Node>,
}

impl Walk {
    /// Chooses an operation that netd should accept and that changes something, and takes it.
    pub fn advance(&mut self, random: &mut Random) -> Operation {
        loop {
            let Some(operation) = self.propose(random) else {
                continue;
            };
            let next = self.after(operation);
            let is_of_node = matches!(
                operation,
                Operation::Drain(_) | Operation::Activate(_) | Operation::KillDaemon(_)
            );
            if next.recipe.is_valid() && (is_of_node || next.recipe.cluster() != self.recipe.cluster()) {
                *self = next;
                return operation;
            }
        }
    }

    fn propose(&self, random: &mut Random) -> Option<Operation> {
        let id = ServiceId(random.random_range(0..SERVICES));
        if !self.recipe.services.contains_key(&id) {
            let mut features = Features::random(SERVICE_GROUPS, random);
            // Most ports of real services are on all addresses, and most faults need clients that get in.
            if random.random_bool(0.5) {
                features = features.with(Feature::OnAllAddresses);
            }
            if id == GATEWAY {
                features = features.with(Feature::Gateway);
            }
            return Some(Operation::Create(id, features));
        }

        let node = *Node::ALL.choose(random)?;
        Some(match random.random_range(0..100) {
            0..4 => Operation::Remove(id),
            4..8 => self.drained.map_or(Operation::Drain(node), Operation::Activate),
            8..11 => Operation::KillDaemon(node),
            11..21 => Operation::Set(Features::all(CLUSTER_GROUPS).iter().choose(random)?),
            _ => Operation::Change(id, Features::all(SERVICE_GROUPS).iter().choose(random)?),
        })
    }

    fn after(&self, operation: Operation) -> Walk {
        let mut next = self.clone();
        let services = &mut next.recipe.services;
        match operation {
            Operation::Create(id, features) => drop(services.insert(id, features)),
            Operation::Remove(id) => drop(services.remove(&id)),
            Operation::Change(id, feature) => drop(services.insert(id, self.recipe.services[&id].with(feature))),
            Operation::Set(feature) => next.recipe.settings = self.recipe.settings.with(feature),
            Operation::Drain(node) => next.drained = Some(node),
            Operation::Activate(_) => next.drained = None,
            Operation::KillDaemon(_) => {}
        }
        next
    }
}

impl Operation {
    /// The service that the operation names.
    pub fn service(self) -> Option<ServiceId> {
        match self {
            Operation::Create(id, _) | Operation::Remove(id) | Operation::Change(id, _) => Some(id),
            _ => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Operation::Create(id, features) => write!(f, "create {id} with {features:?}"),
            Operation::Remove(id) => write!(f, "remove {id}"),
            Operation::Change(id, feature) => write!(f, "give {id} {feature:?}"),
            Operation::Set(feature) => write!(f, "set {feature:?}"),
            Operation::Drain(node) => write!(f, "drain {node}"),
            Operation::Activate(node) => write!(f, "activate {node}"),
            Operation::KillDaemon(node) => write!(f, "kill netd on {node}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn operations(seed: u64) -> Vec<Operation> {
        let mut random = Random::seed_from_u64(seed);
        let mut walk = Walk::default();
        (0..300).map(|_| walk.advance(&mut random)).collect()
    }

    #[test]
    fn a_seed_fixes_a_walk_that_has_every_kind_of_operation() {
        let walk = operations(1);
        assert_eq!(walk, operations(1));
        assert_ne!(walk, operations(2));

        for kind in [
            "create",
            "remove",
            "give",
            "set Encryption",
            "drain",
            "activate",
            "kill",
        ] {
            let is_of_kind = |operation: &Operation| operation.to_string().starts_with(kind);
            assert!(walk.iter().any(is_of_kind), "no {kind}");
        }
    }
}
