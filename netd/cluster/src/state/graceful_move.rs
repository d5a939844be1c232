//! Graceful moves: a slot that leaves a live node keeps running there until its replacement is ready.
//!
//! Meanwhile the slot is in two maps of the intent: `placements` has it on its new node, and `leaving` on its old one.
//! A *surge* slot is an additional one, which lets an update start a new task before it stops the old one.
//!
//! The functions work on `node -> slots` maps. Their cost grows with nodes and ranges, not tasks.

use model::{
    Map, Name, NodeId, Shared,
    intent::{
        Placed, SlotSet,
        slots::{drop_highest, intersection, minus, take_lowest, union, union_all},
    },
};

use super::State;

/// Places leaving slots back on their old node if they have no live new one, so that they keep their numbers.
pub(super) fn restore_unplaced(placed: &Placed, leaving: &Placed, is_alive: impl Fn(&NodeId) -> bool) -> Placed {
    let mut result = placed.clone();
    if leaving.is_empty() {
        return result;
    }

    // Cancel the moves from a live node to a dead one.
    let running = union_all(
        leaving
            .iter()
            .filter(|(node, _)| is_alive(node))
            .map(|(_, slots)| slots),
    );
    if !running.is_empty() {
        for (_, slots) in result.iter_mut().filter(|(node, _)| !is_alive(node)) {
            *slots = minus(slots, &running);
        }
    }
    result.retain(|_, slots| !slots.is_empty());

    let mut covered = union_all(result.values());
    for (node, slots) in leaving {
        let unplaced = minus(slots, &covered);
        if !unplaced.is_empty() {
            covered = union(&covered, &unplaced);
            let on_node = result.entry(*node).or_default();
            *on_node = union(on_node, &unplaced);
        }
    }
    result
}

/// The leaving slots, without those that `placed` has back on the same node.
pub(super) fn moving_elsewhere(leaving: &Placed, placed: &Placed) -> Placed {
    let empty = SlotSet::default();
    leaving
        .iter()
        .map(|(node, slots)| (*node, minus(slots, placed.get(node).unwrap_or(&empty))))
        .filter(|(_, slots)| !slots.is_empty())
        .collect()
}

/// Removes the `selected` slots from a placement, and returns where they were.
pub(super) fn extract_slots(placed: &mut Placed, selected: &SlotSet) -> Placed {
    let mut result = Placed::new();
    if selected.is_empty() {
        return result;
    }

    for (node, slots) in placed.iter_mut() {
        let taken = intersection(slots, selected);
        if !taken.is_empty() {
            *slots = minus(slots, &taken);
            result.insert(*node, taken);
        }
    }
    placed.retain(|_, slots| !slots.is_empty());
    result
}

/// Turns surge slots into regular ones when a service scales up, lowest first.
pub(super) fn promote_surge(placed: &mut Placed, surge: &mut Placed, replicas: u32) {
    let count: u32 = placed.values().map(SlotSet::len).sum();
    if count >= replicas || surge.is_empty() {
        return;
    }

    let mut spare = promotable(&union_all(surge.values()));
    let promoted = take_lowest(&mut spare, replicas - count);
    merge_into(placed, extract_slots(surge, &promoted));
}

/// The surge slots that may become regular ones. That excludes stand-ins, which run with the identity of a regular
/// slot: two slots would then have one identity.
pub(super) fn promotable(surge: &SlotSet) -> SlotSet {
    minus(surge, &SlotSet(vec![(SlotSet::STAND_INS, 2 * SlotSet::STAND_INS - 1)]))
}

/// Adds a placement to another.
pub(super) fn merge_into(placed: &mut Placed, more: Placed) {
    for (node, slots) in more {
        let on_node = placed.entry(node).or_default();
        *on_node = union(on_node, &slots);
    }
}

/// Computes the slots that keep running on their old, live nodes when the placement changes from `before` to `after`.
///
/// These are the moved slots, and up to `missing` slots that have found no new node. A `surge` slot without a new node
/// just stops.
pub(super) fn leaving_slots(
    before: &Placed,
    was_leaving: &Placed,
    after: &Placed,
    surge: &SlotSet,
    missing: u32,
    is_alive: impl Fn(&NodeId) -> bool,
) -> Placed {
    let placed = union_all(after.values());
    let previous = union_all(before.values().chain(was_leaving.values()));
    let mut unplaced = minus(&minus(&previous, &placed), surge);
    let surplus = unplaced.len().saturating_sub(missing);
    drop_highest(&mut unplaced, surplus);
    let wanted = union(&placed, &unplaced);

    // Most nodes are unchanged, so examine and copy only those that differ.
    let changed = before
        .iter()
        .chain(was_leaving)
        .filter(|(node, slots)| after.get(node) != Some(*slots) && is_alive(node));
    let mut result = Placed::new();
    for (node, slots) in changed {
        let placed_here = after.get(node).cloned().unwrap_or_default();
        let still_running = minus(&intersection(slots, &wanted), &placed_here);
        if !still_running.is_empty() {
            let on_node = result.entry(*node).or_default();
            *on_node = union(on_node, &still_running);
        }
    }
    result
}

impl State {
    /// A service's slots that are placed on some node.
    pub(super) fn placed_slots(&self, name: &Name) -> SlotSet {
        union_all(
            self.intent
                .placements
                .get(name)
                .into_iter()
                .flat_map(|placed| placed.values()),
        )
    }

    /// A service's slots that are placed on some node, or still leaving one.
    pub(super) fn held_slots(&self, name: &Name) -> SlotSet {
        let maps = [self.intent.placements.get(name), self.intent.leaving.get(name)];
        union_all(maps.into_iter().flatten().flat_map(|placed| placed.values()))
    }

    /// Stores a service's placement, if that changes anything. The caller updates the nodes' loads.
    pub(super) fn set_placed(&mut self, index: u64, name: &Name, mut placed: Placed) {
        placed.retain(|_, slots| !slots.is_empty());
        if !is_stored(&self.intent.placements, name, &placed) {
            store(&mut self.intent_mut(index).placements, name, placed);
        }
    }

    /// Like [`State::set_placed`], for the leaving slots.
    pub(super) fn set_leaving(&mut self, index: u64, name: &Name, mut leaving: Placed) {
        leaving.retain(|_, slots| !slots.is_empty());
        if !is_stored(&self.intent.leaving, name, &leaving) {
            store(&mut self.intent_mut(index).leaving, name, leaving);
        }
    }
}

fn is_stored(map: &Map<Name, Shared<Placed>>, name: &Name, placed: &Placed) -> bool {
    match map.get(name) {
        Some(old) => **old == *placed,
        None => placed.is_empty(),
    }
}

fn store(map: &mut Map<Name, Shared<Placed>>, name: &Name, placed: Placed) {
    if placed.is_empty() {
        map.remove(name);
    } else {
        map.insert(name.clone(), Shared::new(placed));
    }
}
