//! Graceful moves: a slot that leaves a live node keeps running there until its replacement is ready.
//!
//! The functions work on `node -> slots` maps. Their cost grows with nodes and ranges, not tasks.

use model::{
    Intent, Map, Name, NodeId, Shared,
    intent::{Placed, SlotSet},
};

use super::State;
use crate::placement::slots::{all, common, drop_highest, minus, take_lowest, union};

/// Places leaving slots back on their old node if they have no live new one, so that they keep their numbers.
pub(super) fn with_homeless(placed: &Placed, leaving: &Placed, alive: impl Fn(&NodeId) -> bool) -> Placed {
    let mut out = placed.clone();
    if leaving.is_empty() {
        return out;
    }
    let runs = all(leaving.iter().filter(|(node, _)| alive(node)).map(|(_, slots)| slots));
    for (_, slots) in out.iter_mut().filter(|(node, _)| !runs.is_empty() && !alive(node)) {
        *slots = minus(slots, &runs);
    }
    out.retain(|_, slots| !slots.is_empty());
    let mut known = all(out.values());
    for (node, slots) in leaving {
        let homeless = minus(slots, &known);
        if !homeless.is_empty() {
            known = union(&known, &homeless);
            let set = out.entry(*node).or_default();
            *set = union(set, &homeless);
        }
    }
    out
}

/// The leaving slots that are placed on another node.
pub(super) fn apart(leaving: &Placed, placed: &Placed) -> Placed {
    let here = |node| placed.get(node).cloned().unwrap_or_default();
    let all = leaving.iter().map(|(node, slots)| (*node, minus(slots, &here(node))));
    all.filter(|(_, slots)| !slots.is_empty()).collect()
}

/// Takes `which` out of a placement.
pub(super) fn take(placed: &mut Placed, which: &SlotSet) -> Placed {
    let mut out = Placed::new();
    if which.is_empty() {
        return out;
    }
    for (node, slots) in placed.iter_mut() {
        let taken = common(slots, which);
        if !taken.is_empty() {
            *slots = minus(slots, &taken);
            out.insert(*node, taken);
        }
    }
    placed.retain(|_, slots| !slots.is_empty());
    out
}

/// Turns surge slots into regular ones when a service scales up, lowest first.
pub(super) fn promote(placed: &mut Placed, extra: &mut Placed, replicas: u32) {
    let has: u32 = placed.values().map(SlotSet::len).sum();
    if has >= replicas || extra.is_empty() {
        return;
    }
    let mut spare = promotable(&all(extra.values()));
    let grown = take_lowest(&mut spare, replicas - has);
    join(placed, take(extra, &grown));
}

/// A stand-in never becomes a regular slot: two slots would have one identity.
pub(super) fn promotable(surge: &SlotSet) -> SlotSet {
    minus(surge, &SlotSet(vec![(SlotSet::STAND_INS, 2 * SlotSet::STAND_INS - 1)]))
}

/// Adds a placement to another.
pub(super) fn join(placed: &mut Placed, more: Placed) {
    for (node, slots) in more {
        let set = placed.entry(node).or_default();
        *set = union(set, &slots);
    }
}

/// The slots that keep running on their old, live nodes under the placement `now`. These are the moved slots, and as
/// many unplaced ones as the service lacks.
pub(super) fn leaving(
    before: &Placed,
    left: &Placed,
    now: &Placed,
    surge: &SlotSet,
    missing: u32,
    alive: impl Fn(&NodeId) -> bool,
) -> Placed {
    let placed = all(now.values());
    let mut homeless = minus(&minus(&all(before.values().chain(left.values())), &placed), surge);
    let surplus = homeless.len().saturating_sub(missing);
    drop_highest(&mut homeless, surplus);
    let wanted = union(&placed, &homeless);
    // Most nodes are unchanged, so examine and copy only those that differ.
    let differs = before
        .iter()
        .chain(left)
        .filter(|(node, slots)| now.get(node) != Some(*slots) && alive(node));
    let mut out = Placed::new();
    for (node, slots) in differs {
        let here = now.get(node).cloned().unwrap_or_default();
        let goes_on = minus(&common(slots, &wanted), &here);
        if !goes_on.is_empty() {
            let set = out.entry(*node).or_default();
            *set = union(set, &goes_on);
        }
    }
    out
}

/// Puts a service's placement into one of the intent's two maps, if that changes anything.
pub(super) fn put(
    state: &mut State,
    index: u64,
    read: impl Fn(&Intent) -> &Map<Name, Shared<Placed>>,
    write: impl Fn(&mut Intent) -> &mut Map<Name, Shared<Placed>>,
    name: &Name,
    mut placed: Placed,
) {
    placed.retain(|_, slots| !slots.is_empty());
    let same = match read(&state.intent).get(name) {
        Some(old) => **old == placed,
        None => placed.is_empty(),
    };
    if same {
        return;
    }
    let map = write(state.change(index));
    match placed.is_empty() {
        true => map.remove(name),
        false => map.insert(name.clone(), Shared::new(placed)),
    };
}
