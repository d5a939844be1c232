//! Finds rolling updates that wait for each other, because their services swap files.
//!
//! By the rule *hand over*, an updated task waits for an old task of the other service. That service's update would
//! stop the old task, but first waits for its own updated one. The leader ends such a circle by updating the tasks in
//! the way ahead of their turn. The nodes still hold each new task until the old writer has ended.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    data_sharing::{source_of, written_sources},
    intent::{Service, SlotSet},
    rivalry::Rivalry,
    spec::Mount,
};

use super::writers::{PlacedWriter, compare_names, expand_mounts, is_on_shared_storage};

/// Returns the old slots of a service that hold up an update for which its own update waits, directly or through others.
pub fn slots_in_circle(intent: &Intent, name: &Name) -> SlotSet {
    let Some(own) = intent
        .services
        .get(name)
        .and_then(|service| Exchange::of(intent, name, service))
    else {
        return SlotSet::default();
    };

    let others = intent.services.iter().filter(|(other, _)| *other != name);
    let others = Vec::from_iter(others.filter_map(|(other, service)| Exchange::of(intent, other, service)));
    let mut unreached = Vec::from_iter(&others);
    let mut waiters = vec![&own];
    let mut slots = BTreeSet::new();
    while let Some(waiter) = waiters.pop() {
        for awaited in unreached.extract_if(.., |other| !other.slots_in_way_of(intent, waiter).is_empty()) {
            slots.extend(own.slots_in_way_of(intent, awaited));
            waiters.push(awaited);
        }
    }
    SlotSet::from_iter(slots)
}

/// A running update that takes a service off some files, and brings it to others.
struct Exchange {
    name: Name,
    is_strict: bool,
    /// The mounts that the updated tasks have gained, by node and source, each with one of its slots.
    gained: BTreeMap<(NodeId, String), (u32, Mount)>,
    /// The mounts that the other tasks will lose, each with its slot.
    given_up: BTreeMap<NodeId, Vec<(u32, Mount)>>,
}

impl Exchange {
    fn of(intent: &Intent, name: &Name, service: &Service) -> Option<Exchange> {
        // A paused update stops no further task. Slots that went out of turn for it would all wait, and serve nobody.
        let rollout = service.rollout.as_ref().filter(|rollout| rollout.is_moving())?;
        let pending = rollout.pending.iter().filter(|group| !group.slots.is_empty());
        let old_sources = BTreeSet::from_iter(pending.flat_map(|old| written_sources(old.spec.run())));
        let new_sources = written_sources(service.spec.run());
        let gained = &new_sources - &old_sources;
        let given_up = &old_sources - &new_sources;
        if gained.is_empty() || given_up.is_empty() {
            return None;
        }

        let mut exchange = Exchange {
            name: name.clone(),
            is_strict: DataRules::of(intent, &service.spec) == DataRules::Stay,
            gained: BTreeMap::new(),
            given_up: BTreeMap::new(),
        };
        for (node, slots) in intent.placements.get(name).into_iter().flatten() {
            for slot in slots.iter() {
                let (spec, _generation) = service.template(slot);
                for (source, mount) in writable_mounts(intent, name, spec, slot, *node) {
                    if given_up.contains(&source) {
                        exchange.given_up.entry(*node).or_default().push((slot, mount));
                    } else if gained.contains(&source) {
                        exchange.gained.insert((*node, source_of(&mount)), (slot, mount));
                    }
                }
            }
        }
        Some(exchange)
    }

    /// Returns this service's old slots that write to files which an updated task of `waiter` needs.
    fn slots_in_way_of(&self, intent: &Intent, waiter: &Exchange) -> BTreeSet<u32> {
        if !self.is_strict && !waiter.is_strict {
            return self.evident_copies_of(intent, waiter);
        }

        let mut slots = BTreeSet::new();
        let mut searched_everywhere = BTreeSet::new();
        for ((node, source), (_, wanted)) in &waiter.gained {
            // Shared files have the same writers for every node that wants them, so one search is enough.
            let files = (source, &wanted.driver_options);
            if searched_everywhere.contains(&files) {
                continue;
            }

            let nodes = if is_on_shared_storage(intent, wanted, *node) {
                searched_everywhere.insert(files);
                self.given_up.range::<NodeId, _>(..)
            } else {
                self.given_up.range(*node..=*node)
            };
            let in_way = nodes
                .flat_map(|(_, mounts)| mounts)
                .filter(|(_, held)| compare_names(wanted, held).is_some());
            slots.extend(in_way.map(|(slot, _)| *slot));
        }
        slots
    }

    /// Like [`Self::slots_in_way_of`] without strict rules. A task then waits only for an evident copy on its own node.
    fn evident_copies_of(&self, intent: &Intent, waiter: &Exchange) -> BTreeSet<u32> {
        let mut slots = BTreeSet::new();
        for ((node, _), (waiting_slot, wanted)) in &waiter.gained {
            for (slot, held) in self.given_up.get(node).into_iter().flatten() {
                if compare_names(wanted, held).is_some()
                    && let Some(new_task) = PlacedWriter::new(intent, &waiter.name, *waiting_slot, *node)
                    && let Some(old_task) = PlacedWriter::new(intent, &self.name, *slot, *node)
                    && must_wait_for(&new_task, &old_task)
                {
                    slots.insert(*slot);
                }
            }
        }
        slots
    }
}

fn must_wait_for(new_task: &PlacedWriter<'_>, old_task: &PlacedWriter<'_>) -> bool {
    let held = old_task.accesses();
    new_task.accesses().iter().any(|ours| {
        held.iter()
            .filter_map(|theirs| Rivalry::find(ours, theirs, compare_names(ours.mount, theirs.mount)?))
            .any(|rivalry| rivalry.is_enforced)
    })
}

/// Returns a task's writable mounts with their templates expanded, each with its source as `spec` spells it.
fn writable_mounts(intent: &Intent, name: &Name, spec: &ServiceSpec, slot: u32, node: NodeId) -> Vec<(String, Mount)> {
    let sources = spec.run().mounts.iter().map(source_of);
    let expanded = expand_mounts(intent, name, spec, slot, node);
    sources.zip(expanded).filter(|(_, mount)| !mount.read_only).collect()
}
