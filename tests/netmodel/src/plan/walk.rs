//! The operations of a random walk.

use std::fmt;

use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::commands::{self, Step};
use super::feature::{CLUSTER_GROUPS, CLUSTER_GUARDS, Feature, Features, NETWORKS, SERVICE_GROUPS, SERVICE_GUARDS};
use super::{Action, GATEWAY, Random, Recipe, SERVICES, Signal};
use crate::spec::machines::MANAGER;
use crate::spec::{Binding, Cluster, Egress, Family, Node, ServiceId};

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
    /// Until [`Operation::StartDaemon`], the walk only changes guards and removes services.
    StopDaemon(Node, Signal),
    StartDaemon(Node),
    /// Gives a service these features and a broken program. After the automatic rollback, restores the former guards.
    FailUpdate(ServiceId, Features),
    /// Gives a service these features, and undoes that with `service rollback`.
    UndoUpdate(ServiceId, Features),
    /// Makes the only task of a service unready for a while. Only the tour does that.
    Lapse(ServiceId, Lapse),
}

/// How a running task stops being ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lapse {
    Unhealthy,
    ClosedListeners,
}

/// What a walk has asked for so far.
#[derive(Debug, Clone, Default)]
pub struct Walk {
    pub recipe: Recipe,
    /// At most one node is drained, so that two tasks with ports of mode host always have a place.
    pub drained: Option<Node>,
    /// The node whose netd is stopped. No node is drained meanwhile, for the same reason.
    pub stopped: Option<Node>,
    /// Whether most operations are about guards: stopped daemons, rollbacks and a host's ban.
    pub prefers_guards: bool,
}

impl Walk {
    /// Chooses an operation that netd should accept and that changes something.
    fn choose(&self, random: &mut Random) -> Operation {
        loop {
            if let Some(operation) = self.propose(random).filter(|operation| self.admits(*operation)) {
                return operation;
            }
        }
    }

    /// Chooses and takes `count` operations.
    pub fn advance(&mut self, count: usize, random: &mut Random) -> Vec<Operation> {
        let mut operations = Vec::new();
        for _ in 0..count {
            let operation = self.choose(random);
            *self = self.after(operation);
            operations.push(operation);
        }
        operations
    }

    pub(super) fn admits(&self, operation: Operation) -> bool {
        match operation {
            Operation::Drain(_) | Operation::Activate(_) | Operation::KillDaemon(_) | Operation::StartDaemon(_) => true,
            Operation::StopDaemon(..) => self.drained.is_none(),
            Operation::Lapse(id, _) => self.stopped.is_none() && self.recipe.cluster().services[&id].replicas == 1,
            Operation::FailUpdate(id, changes) | Operation::UndoUpdate(id, changes) => self.admits_update(id, changes),
            Operation::Create(..) | Operation::Remove(_) | Operation::Change(..) | Operation::Set(_) => {
                let next = self.after(operation).recipe;
                let before = self.recipe.cluster();
                let after = next.cluster();
                let is_possible = self
                    .stopped
                    .is_none_or(|node| can_change_without(node, &before, &after));
                next.is_valid() && after != before && is_possible
            }
        }
    }

    /// Whether a single command can make these changes, and a rollback of them is valid too.
    fn admits_update(&self, id: ServiceId, changes: Features) -> bool {
        let mut changed = self.recipe.clone();
        changed.services.insert(id, self.recipe.services[&id].with_all(changes));

        let cluster = self.recipe.cluster();
        let old = &cluster.services[&id];
        let new = self.recipe.changed_service(id, changes);
        let has_networks = new.networks.iter().all(|name| cluster.networks.contains_key(name));
        // A rollback keeps the new way out, which might not fit the former networks.
        let fits_networks = new.networks == old.networks || new.egress == Egress::Node;
        changed.is_valid() && new != *old && has_networks && fits_networks
    }

    fn propose(&self, random: &mut Random) -> Option<Operation> {
        if let Some(node) = self.stopped {
            return self.propose_while_stopped(node, random);
        }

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
        if random.random_bool(if self.prefers_guards { 0.8 } else { 0.06 }) {
            return self.propose_about_guards(id, node, random);
        }
        Some(match random.random_range(0..100) {
            0..4 => Operation::Remove(id),
            4..8 => self.drained.map_or(Operation::Drain(node), Operation::Activate),
            8..11 => Operation::KillDaemon(node),
            11..21 => Operation::Set(Features::all(CLUSTER_GROUPS).iter().choose(random)?),
            _ => Operation::Change(id, Features::all(SERVICE_GROUPS).iter().choose(random)?),
        })
    }

    fn propose_about_guards(&self, id: ServiceId, node: Node, random: &mut Random) -> Option<Operation> {
        let mut groups = [SERVICE_GUARDS, &[NETWORKS]].concat();
        groups.retain(|_| random.random_bool(0.3));
        let changes = Features::random(&groups, random).without(self.recipe.services[&id]);

        let settings = [Feature::NoBan, Feature::Ban];
        let signal = *[Signal::Terminate, Signal::Kill].choose(random)?;
        Some(match random.random_range(0..100) {
            0..20 => self
                .drained
                .map_or(Operation::StopDaemon(node, signal), Operation::Activate),
            20..60 => Operation::FailUpdate(id, changes),
            60..75 => Operation::UndoUpdate(id, changes),
            _ => Operation::Set(*settings.choose(random)?),
        })
    }

    fn propose_while_stopped(&self, node: Node, random: &mut Random) -> Option<Operation> {
        // Nothing can change without the only manager.
        if node == MANAGER || random.random_bool(0.15) {
            return Some(Operation::StartDaemon(node));
        }

        let id = *self.recipe.services.keys().choose(random)?;
        let operation = match random.random_range(0..100) {
            0..5 => Operation::Remove(id),
            5..20 => Operation::Set(*CLUSTER_GUARDS.choose(random)?.choose(random)?),
            _ => Operation::Change(id, *SERVICE_GUARDS.choose(random)?.choose(random)?),
        };
        operation.changes_only_guards().then_some(operation)
    }

    /// What an operator does for `operation`.
    pub fn steps(&self, operation: Operation) -> Vec<Step> {
        let cluster = self.recipe.cluster();
        let action = match operation {
            Operation::Drain(node) => Action::Netctl(format!("node drain {node}")),
            Operation::Activate(node) => Action::Netctl(format!("node activate {node}")),
            Operation::KillDaemon(node) => Action::KillDaemon(node),
            Operation::StopDaemon(node, signal) => Action::StopDaemon(node, signal),
            Operation::StartDaemon(node) => Action::StartDaemon(node),
            Operation::Lapse(..) => return Vec::new(),
            Operation::FailUpdate(id, changes) => {
                return commands::fail_and_restore(&cluster, id, &self.recipe.changed_service(id, changes));
            }
            Operation::UndoUpdate(id, changes) => {
                return commands::update_and_undo(&cluster, id, &self.recipe.changed_service(id, changes));
            }
            Operation::Create(..) | Operation::Remove(_) | Operation::Change(..) | Operation::Set(_) => {
                return commands::steps(&cluster, &self.after(operation).recipe.cluster());
            }
        };
        vec![Step { action, cluster }]
    }

    pub fn after(&self, operation: Operation) -> Walk {
        let mut next = self.clone();
        let services = &mut next.recipe.services;
        match operation {
            Operation::Create(id, features) => drop(services.insert(id, features)),
            Operation::Remove(id) => drop(services.remove(&id)),
            Operation::Change(id, feature) => drop(services.insert(id, self.recipe.services[&id].with(feature))),
            Operation::Set(feature) => next.recipe.settings = self.recipe.settings.with(feature),
            Operation::Drain(node) => next.drained = Some(node),
            Operation::Activate(_) => next.drained = None,
            Operation::StopDaemon(node, _) => next.stopped = Some(node),
            Operation::StartDaemon(_) => next.stopped = None,
            Operation::KillDaemon(_) | Operation::FailUpdate(..) | Operation::UndoUpdate(..) | Operation::Lapse(..) => {
            }
        }
        next
    }
}

/// The tasks of a stopped node keep their network from being removed, and netd cannot confirm that the node has an
/// address which a change names.
fn can_change_without(stopped: Node, before: &Cluster, after: &Cluster) -> bool {
    let is_own = |address| stopped.addresses(Family::of(address)).any(|own| own == address);
    let names_own_address = after.services.iter().any(|(id, new)| {
        let old = &before.services[id];
        let leaves_there = matches!(new.egress, Egress::Addresses(addresses) if addresses.iter().any(is_own));
        let is_bound_there = new
            .ports
            .iter()
            .any(|ports| matches!(ports.binding, Binding::Address(address) if is_own(address)));
        (leaves_there && new.egress != old.egress) || (is_bound_there && new.ports != old.ports)
    });
    !names_own_address && before.networks.keys().eq(after.networks.keys())
}

impl Operation {
    /// The service that the operation names.
    pub fn service(self) -> Option<ServiceId> {
        match self {
            Operation::Create(id, _)
            | Operation::Remove(id)
            | Operation::Change(id, _)
            | Operation::FailUpdate(id, _)
            | Operation::UndoUpdate(id, _)
            | Operation::Lapse(id, _) => Some(id),
            _ => None,
        }
    }

    /// Whether the model can judge the former tasks by the new cluster. A new gateway needs its new program first.
    pub fn changes_only_guards(self) -> bool {
        let is_guard = |feature: Feature| feature.is_about_guards() && feature != Feature::Gateway;
        match self {
            Operation::Change(_, feature) | Operation::Set(feature) => is_guard(feature),
            Operation::UndoUpdate(_, changes) => changes.iter().all(is_guard),
            Operation::Remove(_) => true,
            _ => false,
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
            Operation::StopDaemon(node, signal) => write!(f, "stop netd on {node} with {signal}"),
            Operation::StartDaemon(node) => write!(f, "start netd on {node}"),
            Operation::FailUpdate(id, changes) => write!(f, "fail to give {id} {:?}", Vec::from_iter(changes.iter())),
            Operation::UndoUpdate(id, changes) => write!(f, "undo giving {id} {:?}", Vec::from_iter(changes.iter())),
            Operation::Lapse(id, lapse) => write!(f, "make the task of {id} unready for a while: {lapse:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn operations(seed: u64) -> Vec<Operation> {
        let mut random = Random::seed_from_u64(seed);
        Walk::default().advance(600, &mut random)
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
            "stop",
            "start",
            "fail",
            "undo",
            "set Ban",
        ] {
            let is_of_kind = |operation: &Operation| operation.to_string().starts_with(kind);
            assert!(walk.iter().any(is_of_kind), "no {kind}");
        }
    }
}
