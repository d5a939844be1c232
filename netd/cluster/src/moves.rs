//! Stop-first moves: when a task stops on its old node, and when its successor may start.
//!
//! A *slot* is a numbered replica of a service. When it moves, by a drain for example, a start-first service runs
//! both tasks for a while, and a stop-first service never does.
//!
//! The log treats all moves alike: the slot is placed on its new node and listed as leaving on the old one. The leader
//! *begins* stop-first moves in batches, and releases a slot once its old task has ended. Each node applies these rules
//! to its own assignments. A slot that an update moves always stops first, as it would on the same node.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use model::{
    Intent, Name, NodeId, ServiceSpec,
    intent::{Availability, Service, SlotSet, slots::union_all},
    spec::{Mode, Mount, MountKind, Order, Unplaced},
    storage::Storage,
};
use netd_gossip::facts::Facts;

use crate::{replica_record::find_record, site_order, stored::Rules, view::attached_slots, volumes};

/// Like [`order`], for a service as the log has it: the setting `site-update-order` may change its default.
pub fn order_in(intent: &Intent, name: &Name, service: &Service) -> Order {
    order(&site_order::in_effect(intent, name, service))
}

/// Returns whether a moving slot of `service` first starts its new task, or first stops its old one.
///
/// `service` must come from [`site_order::in_effect`].
pub fn order(service: &Service) -> Order {
    // The new node may lack the devices of the old task, and so be unable to run it.
    if is_changing_host_access(service) {
        return Order::StopFirst;
    }
    service.spec.policies().move_order
}

/// Whether an unfinished update changes the devices or privileges of the service's tasks.
fn is_changing_host_access(service: &Service) -> bool {
    let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.is_open()) else {
        return false;
    };
    let mut old_specs = rollout
        .pending
        .iter()
        .map(|pending| &pending.spec)
        .chain(&service.previous);
    old_specs.any(|old| old.host_access != service.spec.host_access)
}

/// Whether some of a service's slots are leaving a node, or their successors are awaited.
pub fn has_moves(intent: &Intent, name: &Name) -> bool {
    intent.leaving.contains_key(name) || intent.fields.cluster.begun_moves.contains_key(name)
}

/// Whether some node still holds a slot that has moved away from it.
pub(crate) fn is_leaving_any_node(intent: &Intent, name: &Name, slot: u32) -> bool {
    let leaving = intent.leaving.get(name);
    leaving.is_some_and(|by_node| by_node.values().any(|slots| slots.contains(slot)))
}

/// Cuts the `budget` of a stop-first rebalance to one batch while the cluster's format lacks batches of moves.
pub fn limit_rebalance(intent: &Intent, name: &Name, budget: u32) -> u32 {
    let service = intent.services.get(name).filter(|_| !Rules::of(intent).paces_moves);
    let stops_first = service.filter(|service| order_in(intent, name, service) == Order::StopFirst);
    match stops_first.map(|service| service.spec.update.parallelism) {
        Some(parallelism @ 1..) => budget.min(parallelism),
        _ => budget,
    }
}

/// The slots of a service whose stop-first move has begun.
pub fn begun_slots(intent: &Intent, name: &Name) -> SlotSet {
    let begun = intent.fields.cluster.begun_moves.get(name);
    union_all(begun.into_iter().flat_map(|by_node| by_node.values()))
}

pub(crate) fn has_begun(intent: &Intent, name: &Name, slot: u32) -> bool {
    let begun = intent.fields.cluster.begun_moves.get(name);
    begun.is_some_and(|by_node| by_node.values().any(|slots| slots.contains(slot)))
}

/// Whether a slot's old or new task has a volume, or a bind of the user's. netd then never moves it by choice.
pub(crate) fn has_files(intent: &Intent, name: &Name, service: &Service, slot: u32) -> bool {
    let is_of_user = |mount: &Mount| match mount.kind {
        MountKind::Volume => true,
        MountKind::Bind if mount.source.ends_with(".sock") => !mount.source.ends_with("/docker.sock"),
        MountKind::Bind => Storage::of(mount) != Storage::None,
        MountKind::Tmpfs => false,
    };
    let mut mounts = [service.template(slot).0, &service.spec]
        .into_iter()
        .flat_map(|spec| &spec.run().mounts);
    mounts.any(is_of_user)
        || volumes::unnamed_of_slot(intent, name, slot).is_some()
        || find_record(intent, name, slot).is_some_and(|record| !record.files.is_empty())
}

/// Whether the service shares namespaces with another, or another must be near or apart from it. A move could break that.
pub(crate) fn is_tied_to_others(intent: &Intent, name: &Name, service: &Service) -> bool {
    let names_it = |other: &ServiceSpec| {
        let mut named = other
            .placement
            .near
            .iter()
            .chain(&other.placement.apart)
            .chain(other.joins.services());
        named.any(|named| named == name)
    };
    let mut others = intent.services.iter().filter(|(other, _)| *other != name);
    service.spec.joins.services().next().is_some() || others.any(|(_, other)| names_it(&other.spec))
}

/// A task that must end before another one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Predecessor {
    pub slot: u32,
    pub node: NodeId,
}

/// A service's tasks that have lost their place but still have an endpoint.
#[derive(Debug, Default)]
struct Stopping {
    by_slot: BTreeMap<u32, NodeId>,
    /// Any one of these tasks whose slot the service no longer has.
    removed: Option<Predecessor>,
}

/// Answers questions about moves for one snapshot of the desired (`intent`) and observed (`facts`) state.
#[derive(Debug)]
pub struct Moves<'a> {
    intent: &'a Intent,
    facts: &'a Facts,
    /// A cache, filled for each service on first use.
    stopping: BTreeMap<Name, Stopping>,
}

impl<'a> Moves<'a> {
    pub fn new(intent: &'a Intent, facts: &'a Facts) -> Moves<'a> {
        Moves {
            intent,
            facts,
            stopping: BTreeMap::new(),
        }
    }

    /// Whether `slot` of the service `name` is moving away from `node`.
    pub fn is_leaving(&self, name: &Name, node: NodeId, slot: u32) -> bool {
        let slots = self.intent.leaving.get(name).and_then(|leaving| leaving.get(&node));
        slots.is_some_and(|slots| slots.contains(slot))
    }

    /// Whether a slot is leaving `node`, and its task must stop there without waiting for a successor.
    pub fn must_stop(&self, name: &Name, node: NodeId, slot: u32) -> bool {
        let Some(service) = self.intent.services.get(name) else {
            return false;
        };
        if !self.is_leaving(name, node, slot) {
            return false;
        }

        let has_new_node = is_placed(self.intent, name, slot);
        if has_new_node && Rules::of(self.intent).paces_moves {
            return has_begun(self.intent, name, slot);
        }
        if awaits_update(self.intent, service, node, slot) {
            return false;
        }

        let stops_first = order_in(self.intent, name, service) == Order::StopFirst;
        if has_new_node {
            return stops_first;
        }
        // No other node can take the slot, so the service's policy decides.
        service.spec.policies().unplaced == Unplaced::Stop && (stops_first || is_drained(self.intent, node))
    }

    /// The task that a new one in this slot on `node` must wait for.
    pub fn predecessor(&mut self, name: &Name, node: NodeId, slot: u32) -> Option<Predecessor> {
        let intent = self.intent;
        let facts = self.facts;
        let service = intent.services.get(name)?;
        let spec = &service.spec;
        let stops_first = has_begun(intent, name, slot) || order_in(intent, name, service) == Order::StopFirst;
        if spec.mode == Mode::Global || !stops_first {
            return None;
        }

        let mut leaving = intent.leaving.get(name).into_iter().flat_map(|leaving| leaving.iter());
        if let Some((old, _)) = leaving.find(|(old, slots)| **old != node && slots.contains(slot)) {
            return Some(Predecessor { slot, node: *old });
        }

        let stopping = self
            .stopping
            .entry(name.clone())
            .or_insert_with(|| find_stopping_tasks(intent, facts, name));
        match stopping.by_slot.get(&slot) {
            Some(old) => Some(Predecessor { slot, node: *old }),
            // After scaling down and up, the new task may have another number than the one that still stops.
            None if spec.job.is_none() => stopping.removed,
            None => None,
        }
    }
}

/// Whether a slot leaves `node` because of an update that has not reached it yet.
///
/// An update that changes the placement moves all slots at once in the log, but they must stop batch by batch.
pub(crate) fn awaits_update(intent: &Intent, service: &Service, node: NodeId, slot: u32) -> bool {
    let (old, _) = service.template(slot);
    let new = &service.spec;
    let changes_nodes = old.placement != new.placement
        || old.publish != new.publish
        || old.port_ranges != new.port_ranges
        || old.host_access != new.host_access;
    changes_nodes && !is_drained(intent, node)
}

fn is_drained(intent: &Intent, node: NodeId) -> bool {
    intent
        .nodes
        .get(&node)
        .is_some_and(|node| node.availability == Availability::Drain)
}

fn is_placed(intent: &Intent, name: &Name, slot: u32) -> bool {
    let placed = intent.placements.get(name);
    placed.is_some_and(|placed| placed.values().any(|slots| slots.contains(slot)))
}

fn find_stopping_tasks(intent: &Intent, facts: &Facts, name: &Name) -> Stopping {
    let mut found = Stopping::default();
    for (slot, node) in attached_slots(intent, facts, name) {
        if !intent.holds(name, node, slot) {
            found.by_slot.insert(slot, node);
            if found.removed.is_none() && !is_placed(intent, name, slot) {
                found.removed = Some(Predecessor { slot, node });
            }
        }
    }
    found
}
