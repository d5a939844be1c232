//! Places the surge slots of a start-first update beside the regular ones.

use std::collections::BTreeMap;

use model::{
    NodeId,
    intent::{Placed, SlotSet, slots},
    spec::Mode,
};

use super::run::PlacementRun;
use crate::{
    placement::{self, CandidateNode, PlacementRequest},
    state::graceful_move,
    volumes,
};

/// A global service's surge slot on node `n` is `GLOBAL_SURGE_BASE + n`, since its regular slot there is `n`.
pub const GLOBAL_SURGE_BASE: u32 = 1_000_000_000;

impl PlacementRun<'_> {
    /// The requested surge slots whose numbers fit the mode. After a switch between replicated and global, some do not.
    pub(super) fn surge_for_mode(&self) -> SlotSet {
        let global_range = SlotSet(vec![(GLOBAL_SURGE_BASE, u32::MAX)]);
        match self.request.mode {
            Mode::Replicated => slots::minus(&self.requested_surge, &global_range),
            Mode::Global => slots::intersection(&self.requested_surge, &global_range),
        }
    }

    /// Adds the `surge` slots to `placed`, which lacks `missing` regular slots. `existing` has those with a node.
    pub(super) fn add_surge(&self, placed: &mut Placed, existing: Placed, surge: &SlotSet, missing: u32) {
        let mut with_existing = placed.clone();
        graceful_move::merge_into(&mut with_existing, existing.clone());
        let hosts = self.candidates(&self.leaving_slots(&with_existing, missing));

        match self.request.mode {
            Mode::Replicated => place_surge(placed, existing, surge, &hosts, &self.request),
            Mode::Global => place_global_surge(placed, &existing, surge, &hosts, &self.request),
        }
    }

    /// Removes surge slots that would serve clients from an empty volume. Without them, the update goes on stop-first.
    pub(super) fn drop_surge_without_data(&self, placed: &mut Placed, surge: &SlotSet) {
        let intent = &self.state.intent;
        let name = self.request.service;
        if volumes::must_stop_first(intent, name, self.service) {
            graceful_move::extract_slots(placed, surge);
            return;
        }
        if !volumes::has_data_mounts(intent, name, &self.service.spec) {
            return;
        }

        let without_data = surge
            .iter()
            .filter(|slot| {
                let mut nodes = placed.iter().filter(|(_, slots)| slots.contains(*slot));
                nodes.any(|(node, _)| !volumes::has_data_for_surge(intent, name, self.service, *slot, *node))
            })
            .collect();
        graceful_move::extract_slots(placed, &without_data);
    }
}

/// Places a replicated service's surge slots by the service's own rules. The `existing` ones stay, unless
/// they lost their node. Omits slots that fit nowhere.
fn place_surge(
    placed: &mut Placed,
    existing: Placed,
    surge: &SlotSet,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) {
    let regular = slots::union_all(placed.values());
    let mut before = placed.clone();
    graceful_move::merge_into(&mut before, existing);
    let old_slots = slots::union_all(before.values());
    let new = slots::minus(surge, &old_slots);

    let mut request = request.clone();
    request.replicas = old_slots.len().saturating_add(new.len());
    let mut plan = placement::place(&before, hosts, &request).placed;

    // `place` gave the new slots the lowest free numbers. Renumber them to the requested ones.
    let added = slots::minus(&slots::union_all(plan.values()), &old_slots);
    let renumbering: BTreeMap<u32, u32> = added.iter().zip(new.iter()).collect();
    for on_node in plan.values_mut() {
        let old_surge = slots::minus(&slots::intersection(on_node, &old_slots), &regular);
        let new_surge: SlotSet = slots::minus(on_node, &old_slots)
            .iter()
            .filter_map(|slot| renumbering.get(&slot).copied())
            .collect();
        *on_node = slots::union(&old_surge, &new_surge);
    }

    // Adding surge slots never moves regular ones.
    graceful_move::merge_into(placed, plan);
}

/// Places a global service's surge slots, each on the node that its number encodes.
/// `existing` holds those that were placed before.
fn place_global_surge(
    placed: &mut Placed,
    existing: &Placed,
    surge: &SlotSet,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) {
    for slot in surge.iter() {
        let node = NodeId(u64::from(slot.saturating_sub(GLOBAL_SURGE_BASE)));
        let Ok(position) = hosts.binary_search_by_key(&node, |host| host.id) else {
            continue;
        };

        let others = placed.get(&node).map_or(0, SlotSet::len);
        let exists = existing.get(&node).is_some_and(|slots| slots.contains(slot));
        if placement::may_have(&hosts[position], request, others + u32::from(exists), others + 1) {
            let on_node = placed.entry(node).or_default();
            *on_node = slots::union(on_node, &SlotSet(vec![(slot, slot)]));
        }
    }
}
