//! A fast path that reassigns the slots of dead nodes.
//!
//! `place` evaluates every node for one service. A death takes a slot or two from hundreds of services at once, so they
//! share one `NodeBoard` instead. The result equals that of `place`, which still handles the difficult cases.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    NodeId,
    intent::{Availability, Node, Placed, SlotSet, slots},
    spec::{Mode, Strategy},
};
use netd_util::fault_injection::{self, Mutant};

use super::{CandidateNode, NodeLoad, PlacementRequest, filter::Filters};

/// Maximum slots to assign one by one. For more, `place` is faster.
const MAX_FAST_PATH_SLOTS: u32 = 8;

/// All nodes and their loads. Valid while only placements change.
#[derive(Debug)]
pub struct NodeBoard {
    /// Sorted by id. The other vectors in this file are indexed like this one.
    nodes: Vec<BoardNode>,
    /// Caches which nodes satisfy each set of constraints.
    eligibility: BTreeMap<NodeRules, Vec<bool>>,
}

/// The parts of a request that decide which nodes are eligible.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NodeRules {
    constraints: Vec<String>,
    any_case: bool,
    platforms: BTreeSet<String>,
}

#[derive(Debug)]
struct BoardNode {
    id: NodeId,
    down: bool,
    /// The node's own state lets existing slots stay.
    keeps_slots: bool,
    /// The node's own state lets it take new slots.
    takes_slots: bool,
    load: NodeLoad,
}

/// The changes that replace a service's slots on dead nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refill {
    /// Dead nodes that had slots.
    pub gone: Vec<NodeId>,
    /// The new slots of each node, sorted by node id.
    pub given: Vec<(NodeId, SlotSet)>,
}

impl NodeBoard {
    pub fn new(nodes: &BTreeMap<NodeId, Node>, loads: &BTreeMap<NodeId, NodeLoad>) -> NodeBoard {
        // Both maps are sorted by node id, so one pass joins them.
        let mut loads = loads.iter().peekable();
        let entries = nodes.iter().map(|(id, node)| {
            while loads.next_if(|(other, _)| *other < id).is_some() {}
            let drained = node.availability == Availability::Drain && !fault_injection::on(Mutant::IgnoreDrain);
            BoardNode {
                id: *id,
                down: node.down,
                keeps_slots: !node.down && !drained,
                takes_slots: !node.down && node.availability == Availability::Active,
                load: loads
                    .next_if(|(other, _)| *other == id)
                    .map_or(NodeLoad::default(), |(_, load)| *load),
            }
        });

        NodeBoard {
            nodes: entries.collect(),
            eligibility: BTreeMap::new(),
        }
    }

    /// Updates a node's load.
    pub fn set(&mut self, node: NodeId, load: NodeLoad) {
        if let Ok(index) = self.nodes.binary_search_by_key(&node, |entry| entry.id) {
            self.nodes[index].load = load;
        }
    }

    /// Reassigns a service's slots from dead nodes. Returns `None` if this shortcut does not apply; use `place`.
    ///
    /// `nodes` must be those that the board was built from. `avoid` lists nodes where the service has used up its
    /// restarts.
    pub fn refill(
        &mut self,
        nodes: &BTreeMap<NodeId, Node>,
        before: &Placed,
        request: &PlacementRequest<'_>,
        avoid: impl Fn(NodeId) -> bool,
    ) -> Option<Refill> {
        if !is_plain_spread(request) {
            return None;
        }

        let filters = Filters::new(request);
        let rules = NodeRules {
            constraints: request.spec.constraints.clone(),
            any_case: request.any_case,
            platforms: request.platforms.clone(),
        };
        let eligible = self
            .eligibility
            .entry(rules)
            .or_insert_with(|| nodes.iter().map(|(id, node)| filters.holds(*id, node)).collect());
        let Losses { kept, lost, gone } = find_losses(&self.nodes, eligible, before, request)?;

        // Give each lost slot to the best-ranked node that has room.
        let mut counts = kept.clone();
        let mut recipients = Vec::new();
        for _ in 0..lost.len() {
            let mut best: Option<Rank> = None;
            for (index, entry) in self.nodes.iter().enumerate() {
                if !entry.takes_slots || !*eligible.get(index)? {
                    continue;
                }
                let rank = Rank {
                    own_tasks: counts[index],
                    other_tasks: entry.load.tasks.saturating_sub(u64::from(kept[index])),
                    index,
                };
                if best.is_some_and(|best| best < rank) {
                    continue;
                }

                let mut others = entry.load;
                others.sub(kept[index], request.spec.reserve);
                let host = CandidateNode {
                    id: entry.id,
                    node: nodes.get(&entry.id)?,
                    others,
                    avoid: avoid(entry.id),
                };
                if filters.node_capacity(&host, kept[index]).cap > counts[index] {
                    best = Some(rank);
                }
            }

            let index = best?.index;
            counts[index] += 1;
            recipients.push(index);
        }

        // Like `place`, hand out the slot numbers in the order of node ids.
        recipients.sort_unstable();
        recipients.dedup();
        let mut queue = slots::SlotQueue::new(lost);
        let given = recipients
            .into_iter()
            .map(|index| (self.nodes[index].id, queue.take(counts[index] - kept[index])))
            .collect();
        Some(Refill { gone, given })
    }
}

/// The order in which the spread strategy prefers nodes, lowest first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    own_tasks: u32,
    other_tasks: u64,
    index: usize,
}

/// Whether the service is replicated, spreads over single nodes, and depends on no other service or device.
fn is_plain_spread(request: &PlacementRequest<'_>) -> bool {
    let depends_on_services = !request.near.is_empty()
        || !request.apart.is_empty()
        || !request.after.is_empty()
        || !request.host_ports.is_empty();
    let depends_on_devices = request.generic.is_some() || !request.needs.is_empty();
    let spreads_over_nodes = request.spec.strategy == Strategy::Spread && request.spec.spread.is_empty();
    request.mode == Mode::Replicated && spreads_over_nodes && !depends_on_services && !depends_on_devices
}

struct Losses {
    /// The number of slots that stay on each node of the board.
    kept: Vec<u32>,
    /// The slots of the nodes in `gone`.
    lost: SlotSet,
    /// The dead or removed nodes that had slots.
    gone: Vec<NodeId>,
}

/// Finds the slots of `before` that have lost their node.
///
/// Returns `None` if they are too many, or if the placement needs any other change.
fn find_losses(
    board: &[BoardNode],
    eligible: &[bool],
    before: &Placed,
    request: &PlacementRequest<'_>,
) -> Option<Losses> {
    let max_per_node = request.spec.max_per_node.unwrap_or(u32::MAX);
    let mut kept = vec![0; board.len()];
    let mut kept_total = 0u32;
    let mut lost = Vec::new();
    let mut gone = Vec::new();

    let mut entries = board.iter().enumerate().peekable();
    for (id, slots) in before {
        while entries.next_if(|(_, entry)| entry.id < *id).is_some() {}
        let Some((index, entry)) = entries.next_if(|(_, entry)| entry.id == *id && !entry.down) else {
            gone.push(*id);
            lost.extend_from_slice(&slots.0);
            continue;
        };

        let count = slots.len();
        if !entry.keeps_slots || !*eligible.get(index)? || count > max_per_node {
            return None;
        }
        kept[index] = count;
        kept_total = kept_total.checked_add(count)?;
    }

    lost.sort_unstable();
    let lost = slots::merge_sorted(lost);
    if lost.len() > MAX_FAST_PATH_SLOTS || kept_total.checked_add(lost.len()) != Some(request.replicas) {
        return None;
    }
    Some(Losses { kept, lost, gone })
}
