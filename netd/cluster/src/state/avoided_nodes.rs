//! Keeps a service off nodes where its tasks fail repeatedly.
//!
//! When a task has used up its restarts, the leader proposes [`super::Command::Avoid`]. The task's slot moves, and
//! for [`AVOID_MS`] that node gets no new slots of the service.

use std::sync::Arc;

use model::{
    Name, NodeId, Shared,
    failed_starts::MoveAfterFailures,
    intent::{Service, SlotSet},
    spec::Mode,
};

use super::{
    Applied, Cause, CommandRefusal, State,
    graceful_move::{extract_slots, merge_into},
};
use crate::{moves, stored::Rules, volumes::NOWHERE};

/// How long a node is avoided, in ms of log time.
pub(crate) const AVOID_MS: u64 = 10 * 60 * 1000;

impl State {
    /// Moves slots off a node that cannot run them. If one has come there after failing elsewhere, and no third node
    /// takes it, the first node gets it back.
    pub(super) fn avoid_node(
        &mut self,
        index: u64,
        name: &Name,
        node: NodeId,
        slots: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let outcome = self.move_off_node(index, name, node, slots);
        let records = self.intent.fields.cluster.moves_after_failures.get(name);
        let has_come_here = |slot| {
            records
                .and_then(|records| records.get(&slot))
                .is_some_and(|last| last.to == node)
        };
        if outcome.is_ok() || !slots.iter().any(has_come_here) {
            return outcome;
        }

        let avoided = self.avoided.remove(name);
        let outcome = self.move_off_node(index, name, node, slots);
        if outcome.is_err() {
            self.avoided.extend(avoided.map(|nodes| (name.clone(), nodes)));
        }
        outcome
    }

    /// Refuses without a change if any slot has nowhere to go.
    fn move_off_node(
        &mut self,
        index: u64,
        name: &Name,
        node: NodeId,
        slots: &SlotSet,
    ) -> Result<Applied, CommandRefusal> {
        let spec = &self.service(name)?.spec;
        let outage = self.intent.fields.node(node).outage;
        let has_outage = outage.is_some_and(|outage| outage.affects(spec));
        let Some(on_node) = self.intent.slots(name, node) else {
            return Ok(Applied::Unchanged);
        };
        let staying: SlotSet = on_node.iter().filter(|slot| !slots.contains(*slot)).collect();
        let moving: Vec<u32> = on_node.iter().filter(|slot| slots.contains(*slot)).collect();
        if moving.is_empty() {
            return Ok(Applied::Unchanged);
        }

        // Only placing the slots shows whether they fit elsewhere, so save what a refusal must restore.
        let saved_intent = Arc::clone(&self.intent);
        let saved_loads = self.loads.clone();
        let saved_avoided = self.avoided.clone();

        self.expire_avoided_nodes();
        // An outage of the node's daemons already keeps the slots off it, for just as long as it lasts.
        if !has_outage {
            let until = self.now_ms.saturating_add(AVOID_MS);
            self.avoided.entry(name.clone()).or_default().insert(node, until);
        }
        self.set_slots_on_node(index, name, node, staying);
        self.place_anew(index, name, &SlotSet::from_iter(moving.iter().copied()));
        if moving
            .iter()
            .all(|slot| self.find_other_node(name, *slot, node).is_some())
        {
            return Ok(Applied::Done);
        }

        self.intent = saved_intent;
        self.loads = saved_loads;
        self.avoided = saved_avoided;
        Err(CommandRefusal::conflict(
            Cause::new("exhausted", "service", name),
            format!("no other node may take the tasks that fail on {node}"),
            format!("netctl service ps {name}\nthen choose another command, constraint or node"),
        ))
    }

    /// Moves a slot whose task keeps failing at its start, and records its `attempts` for the next node.
    pub(super) fn avoid_after_failures(
        &mut self,
        index: u64,
        name: &Name,
        node: NodeId,
        slot: u32,
        attempts: u32,
    ) -> Result<Applied, CommandRefusal> {
        let (_, generation) = self.service(name)?.template(slot);
        let mut records = self
            .intent
            .fields
            .cluster
            .moves_after_failures
            .get(name)
            .cloned()
            .unwrap_or_default();
        let placed = self.placed_slots(name);
        records.retain(|slot, _| placed.contains(*slot));

        let last = records.get(&slot).filter(|last| last.generation == generation);
        if last.is_some_and(|last| self.now_ms < last.at_ms.saturating_add(AVOID_MS)) {
            return Err(CommandRefusal::conflict(
                Cause::new("exhausted", "service", name),
                format!("{name}.{slot} has failed on another node too, within the last ten minutes"),
                format!("netctl service logs {name}"),
            ));
        }

        let applied = self.move_off_node(index, name, node, &SlotSet::from_iter([slot]))?;
        if let Some(to) = self
            .find_other_node(name, slot, node)
            .filter(|_| applied == Applied::Done)
        {
            let at_ms = self.now_ms;
            records.insert(
                slot,
                MoveAfterFailures {
                    generation,
                    to,
                    attempts,
                    at_ms,
                },
            );
            // A begun move would stop the task that still serves on the node which the slot is leaving.
            let is_leaving = moves::is_leaving_any_node(&self.intent, name, slot);
            let cluster = &mut self.intent_mut(index).fields.cluster;
            cluster.moves_after_failures.insert(name.clone(), records);
            if !is_leaving {
                let begun = cluster.begun_moves.or_default(name.clone());
                merge_into(begun, [(node, SlotSet::from_iter([slot]))].into());
            }
        }
        Ok(applied)
    }

    /// Places a service, and gives those of `slots` that have no files the nodes that new tasks would get. They keep
    /// their numbers.
    pub(super) fn place_anew(&mut self, index: u64, name: &Name, slots: &SlotSet) {
        let intent = self.intent();
        let is_replicated = |service: &&Service| service.spec.mode == Mode::Replicated;
        if let Some(service) = intent.services.get(name).filter(is_replicated)
            && Rules::of(&intent).paces_moves
        {
            let free = SlotSet::from_iter(
                slots
                    .iter()
                    .filter(|slot| !moves::has_files(&intent, name, service, *slot)),
            );
            if !free.is_empty() {
                self.edit_placed(index, name, |placed| {
                    extract_slots(placed, &free);
                    placed.insert(NOWHERE, free);
                });
            }
        }
        self.place(index, name);
    }

    fn expire_avoided_nodes(&mut self) {
        for nodes in self.avoided.values_mut() {
            nodes.retain(|_, until| *until > self.now_ms);
        }
        self.avoided.retain(|_, nodes| !nodes.is_empty());
    }

    fn set_slots_on_node(&mut self, index: u64, name: &Name, node: NodeId, slots: SlotSet) {
        let before = self.intent.placements.get(name).cloned().unwrap_or_default();
        let mut placed = (*before).clone();
        if slots.is_empty() {
            placed.remove(&node);
        } else {
            placed.insert(node, slots);
        }

        self.update_loads(&before, &placed, self.task_reservation(name));
        self.intent_mut(index)
            .placements
            .insert(name.clone(), Shared::new(placed));
    }

    /// Returns the slot's node, unless that is `node`.
    fn find_other_node(&self, name: &Name, slot: u32, node: NodeId) -> Option<NodeId> {
        let mut placed = self.intent.placements.get(name)?.iter();
        placed.find_map(|(other, slots)| (*other != node && slots.contains(slot)).then_some(*other))
    }

    /// Lets a service try the nodes that it avoids.
    pub(super) fn stop_avoiding_nodes(&mut self, index: u64, name: &Name) {
        if Rules::of(&self.intent).retries_avoided_nodes && self.avoided.remove(name).is_some() {
            self.place(index, name);
        }
    }

    /// Runs a `change` of a node. A service that thereby loses its slots there, and finds no other place, stops
    /// avoiding nodes.
    pub(super) fn with_avoidance_review(
        &mut self,
        index: u64,
        node: NodeId,
        change: impl FnOnce(&mut State) -> Result<Applied, CommandRefusal>,
    ) -> Result<Applied, CommandRefusal> {
        let affected = Vec::from_iter(
            self.avoided
                .keys()
                .filter(|name| self.intent.slots(name, node).is_some())
                .cloned(),
        );
        let applied = change(self)?;

        for name in affected {
            let has_unplaced_slots = self
                .intent
                .services
                .get(&name)
                .is_some_and(|service| service.problem.is_some());
            if has_unplaced_slots && self.intent.slots(&name, node).is_none() {
                self.stop_avoiding_nodes(index, &name);
            }
        }
        Ok(applied)
    }

    /// Whether the service currently avoids this node.
    pub(super) fn avoids(&self, name: &Name, node: NodeId) -> bool {
        let until = self.avoided.get(name).and_then(|nodes| nodes.get(&node));
        until.is_some_and(|until| *until > self.now_ms)
    }
}
