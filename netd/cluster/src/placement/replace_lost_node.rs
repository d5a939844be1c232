//! A fast path that reassigns the slots of dead nodes.
//!
//! `place` evaluates every node for one service. A death takes a slot or two from hundreds of services at once, so they
//! share one `NodeBoard` instead. The result equals that of `place`, which still handles the difficult cases.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    NodeId,
    intent::{Availability, Node, Placed, SlotSet},
    spec::{Mode, Strategy},
};

use super::{CandidateNode, NodeLoad, PlacementRequest, filter::Filters, slots};
use crate::fault_injection::{self, Mutant};

/// Maximum slots to assign one by one. For more, `place` is faster.
const FEW: u32 = 8;

/// All nodes and their loads. Valid while only placements change.
#[derive(Debug)]
pub struct NodeBoard {
    nodes: Vec<BoardNode>,
    /// Caches which nodes satisfy each set of constraints.
    holds: BTreeMap<NodeRules, Vec<bool>>,
}

/// The constraints, whether they match in any case, and the platforms.
type NodeRules = (Vec<String>, bool, BTreeSet<String>);

#[derive(Debug)]
struct BoardNode {
    id: NodeId,
    down: bool,
    /// The node's own state lets existing slots stay.
    stays: bool,
    /// The node's own state lets it take new slots.
    takes: bool,
    load: NodeLoad,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refill {
    /// Dead nodes that had slots.
    pub gone: Vec<NodeId>,
    /// The new slots of each node, sorted by node id.
    pub given: Vec<(NodeId, SlotSet)>,
}

impl NodeBoard {
    pub fn new(nodes: &BTreeMap<NodeId, Node>, loads: &BTreeMap<NodeId, NodeLoad>) -> NodeBoard {
        let mut loads = loads.iter().peekable();
        let seen = nodes.iter().map(|(id, node)| {
            while loads.next_if(|l| l.0 < id).is_some() {}
            let drained = node.availability == Availability::Drain && !fault_injection::on(Mutant::IgnoreDrain);
            BoardNode {
                id: *id,
                down: node.down,
                stays: !node.down && !drained,
                takes: !node.down && node.availability == Availability::Active,
                load: loads.next_if(|l| l.0 == id).map_or(NodeLoad::default(), |l| *l.1),
            }
        });
        NodeBoard {
            nodes: seen.collect(),
            holds: BTreeMap::new(),
        }
    }

    /// Updates a node's load.
    pub fn set(&mut self, node: NodeId, load: NodeLoad) {
        if let Ok(at) = self.nodes.binary_search_by_key(&node, |s| s.id) {
            self.nodes[at].load = load;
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
        ask: &PlacementRequest<'_>,
        avoid: impl Fn(NodeId) -> bool,
    ) -> Option<Refill> {
        let spec = ask.spec;
        let tied = !ask.near.is_empty() || !ask.apart.is_empty() || !ask.after.is_empty() || !ask.host_ports.is_empty();
        let even = spec.strategy == Strategy::Spread && spec.spread.is_empty();
        if ask.mode != Mode::Replicated || tied || !even || ask.generic.is_some() || !ask.needs.is_empty() {
            return None;
        }
        let filters = Filters::new(ask);
        let holds = self
            .holds
            .entry((spec.constraints.clone(), ask.any_case, ask.platforms.clone()));
        let holds = &*holds.or_insert_with(|| nodes.iter().map(|(id, n)| filters.holds(*id, n)).collect());

        let (mut own, mut lost, mut gone) = (vec![0; self.nodes.len()], Vec::new(), Vec::new());
        let (mut kept, most) = (0u32, spec.max_per_node.unwrap_or(u32::MAX));
        let mut olds = before.iter().peekable();
        for (at, seen) in self.nodes.iter().enumerate() {
            while let Some((id, slots)) = olds.next_if(|o| *o.0 < seen.id) {
                gone.push(*id);
                lost.extend_from_slice(&slots.0);
            }
            let Some((id, slots)) = olds.next_if(|o| *o.0 == seen.id) else {
                continue;
            };
            if seen.down {
                gone.push(*id);
                lost.extend_from_slice(&slots.0);
                continue;
            }
            let n = slots.len();
            if !seen.stays || !*holds.get(at)? || n > most {
                return None;
            }
            own[at] = n;
            kept = kept.checked_add(n)?;
        }
        for (id, slots) in olds {
            gone.push(*id);
            lost.extend_from_slice(&slots.0);
        }
        lost.sort_unstable();
        let lost = slots::normal(lost);
        if lost.len() > FEW || kept.checked_add(lost.len()) != Some(ask.replicas) {
            return None;
        }

        let mut has = own.clone();
        let mut takers = Vec::new();
        for _ in 0..lost.len() {
            // The fewest of this service, then in all, then the lowest id.
            let mut best: Option<(u32, u64, usize)> = None;
            for (at, seen) in self.nodes.iter().enumerate() {
                if !seen.takes || !*holds.get(at)? {
                    continue;
                }
                let key = (has[at], seen.load.tasks.saturating_sub(u64::from(own[at])), at);
                if best.is_some_and(|b| b < key) {
                    continue;
                }
                let mut others = seen.load;
                others.sub(own[at], spec.reserve);
                let host = CandidateNode {
                    id: seen.id,
                    node: nodes.get(&seen.id)?,
                    others,
                    avoid: avoid(seen.id),
                };
                if filters.node_capacity(&host, own[at]).cap > has[at] {
                    best = Some(key);
                }
            }
            let (_, _, at) = best?;
            has[at] += 1;
            takers.push(at);
        }
        takers.sort_unstable();
        takers.dedup();
        let mut queue = slots::SlotQueue::new(lost);
        let given = takers
            .into_iter()
            .map(|at| (self.nodes[at].id, queue.take(has[at] - own[at])));
        Some(Refill {
            gone,
            given: given.collect(),
        })
    }
}
