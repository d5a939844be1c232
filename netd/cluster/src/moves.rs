//! Stop-first moves: when a task stops on its old node, and when its successor may start.
//!
//! The log treats all moves alike: the slot is placed on its new node and listed as leaving on the old one. Each node
//! applies these rules to its own assignments. The leader releases the slot once the old task has ended.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use model::{
    EndpointId, Intent, Name, NodeId, RowBody, RowKey,
    intent::{Availability, Service},
    spec::{Mode, Order, Unplaced},
};

use crate::{behaviour, rows::Facts};

/// The order of a service's moves. While an update changes its devices, the new node may be unable to run the old task.
pub fn order(service: &Service) -> Order {
    let changes_devices = service.rollout.as_ref().filter(|r| r.is_open()).is_some_and(|rollout| {
        let mut older = rollout
            .pending
            .iter()
            .map(|pending| &pending.spec)
            .chain(&service.previous);
        older.any(|old| old.fields.host_access != service.spec.fields.host_access)
    });
    match changes_devices {
        true => Order::StopFirst,
        false => service.spec.policies().move_order,
    }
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
    /// One whose slot the service no longer has.
    removed: Option<Predecessor>,
}

/// The moves in one view of the cluster.
#[derive(Debug)]
pub struct Moves<'a> {
    intent: &'a Intent,
    facts: &'a Facts,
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

    pub fn is_leaving(&self, name: &Name, node: NodeId, slot: u32) -> bool {
        let slots = self.intent.leaving.get(name).and_then(|leaving| leaving.get(&node));
        slots.is_some_and(|slots| slots.contains(slot))
    }

    /// Whether a slot is leaving `node`, and its task must stop there without waiting for a successor.
    pub fn must_stop(&self, name: &Name, node: NodeId, slot: u32) -> bool {
        let service = self.intent.services.get(name);
        let Some(service) = service.filter(|_| self.is_leaving(name, node, slot)) else {
            return false;
        };
        let availability = self.intent.nodes.get(&node).map(|n| n.availability);
        let drained = availability == Some(Availability::Drain);
        if !drained && awaits_its_batch(service, slot) {
            return false;
        }
        let policies = service.spec.policies();
        // A successor on a node of 0.3 waits for this task's end if that release's rule says so.
        let stops_first_in_0_3 = || behaviour::as_in_the_log(&service.spec).policies().move_order == Order::StopFirst;
        let stops_first =
            order(service) == Order::StopFirst || (self.intent.fields.cluster.format.is_none() && stops_first_in_0_3());
        match is_placed(self.intent, name, slot) {
            true => stops_first,
            false => policies.unplaced == Unplaced::Stop && (stops_first || drained),
        }
    }

    /// The task that a new one in this slot on `node` must wait for.
    pub fn predecessor(&mut self, name: &Name, node: NodeId, slot: u32) -> Option<Predecessor> {
        let (intent, facts) = (self.intent, self.facts);
        let service = intent.services.get(name)?;
        let spec = &service.spec;
        if spec.mode == Mode::Global || order(service) == Order::StartFirst {
            return None;
        }
        let mut leaving = intent.leaving.get(name).into_iter().flat_map(|leaving| leaving.iter());
        if let Some((old, _)) = leaving.find(|(old, slots)| **old != node && slots.contains(slot)) {
            return Some(Predecessor { slot, node: *old });
        }
        let stopping = self
            .stopping
            .entry(name.clone())
            .or_insert_with(|| stopping(intent, facts, name));
        let own = stopping.by_slot.get(&slot).map(|old| Predecessor { slot, node: *old });
        // After scaling down and up, the new task may have another number than the one that still stops.
        own.or(stopping.removed.filter(|_| spec.job.is_none()))
    }
}

/// An update that changes the placement moves all slots at once in the log. They stop in its batches.
fn awaits_its_batch(service: &Service, slot: u32) -> bool {
    let (old, new) = (service.template(slot).0, &service.spec);
    old.placement != new.placement
        || old.publish != new.publish
        || old.fields.port_ranges != new.fields.port_ranges
        || old.fields.host_access != new.fields.host_access
}

fn is_placed(intent: &Intent, name: &Name, slot: u32) -> bool {
    let placed = intent.placements.get(name);
    placed.is_some_and(|placed| placed.values().any(|slots| slots.contains(slot)))
}

fn stopping(intent: &Intent, facts: &Facts, name: &Name) -> Stopping {
    let first = RowKey::Endpoint(EndpointId::task(name, 0));
    let prefix = format!("{name}.");
    let of_service = |key: &RowKey| matches!(key, RowKey::Endpoint(id) if id.as_str().starts_with(&prefix));
    let mut found = Stopping::default();
    for (&node, rows) in &facts.rows {
        if intent.nodes.get(&node).is_none_or(|n| n.down) {
            continue;
        }
        for (_, row) in rows.range(&first..).take_while(|(key, _)| of_service(key)) {
            if let RowBody::Endpoint(endpoint) = &row.body
                && let Some(slot) = endpoint.slot.filter(|slot| !intent.holds(name, node, *slot))
            {
                found.by_slot.insert(slot, node);
                if found.removed.is_none() && !is_placed(intent, name, slot) {
                    found.removed = Some(Predecessor { slot, node });
                }
            }
        }
    }
    found
}
