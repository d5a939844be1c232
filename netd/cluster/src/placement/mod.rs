//! Places a service's slots, as a pure function of the current placement and the nodes.
//!
//! **Filters** run in this order. The first one that rejects a node is reported as the reason.
//!
//! 1. *health*: the node is not down. Otherwise its slots move.
//! 2. *availability*: the node is active. Slots move off a drained node and stay on a paused one.
//! 3. *avoid*: the service has not used up its restarts there. New slots only.
//! 4. *constraints*, *platform* and *needs*: all hold, the image runs there, and the node has the devices.
//!    Otherwise the slots move.
//! 5. *near* and *apart*: the named services are present, or absent. New slots only. A service that is apart from
//!    itself gets one slot per node.
//! 6. *host ports*: no other service holds them. Otherwise the slots move. One slot per node.
//! 7. *slots*: the service's `max_per_node` (the excess moves) and the node's `max_tasks` (new slots only).
//! 8. *after*: every named service is placed. New slots only.
//! 9. *reservations*: the node has reported its capacity and has enough left, counting slots that are moving away. New
//!    slots only.
//! 10. *limits*: the machine is at least as large as the limits of one task. New slots only.
//! 11. *generic resources* and GPUs: the node's engine has enough left. The excess moves.
//! 12. *outage*: the node has its netd, and netd-run if the service needs that. New slots only.
//!
//! Slots are first spread over the values of the labels in `spread`, in order. Nodes without a label form one more
//! group. Then the **strategy** chooses:
//!
//! - *spread*: the fewest tasks of this service, then the fewest in total, then the lowest id.
//! - *binpack*: the fullest node with room, by reserved share, then by tasks, then the lowest id.
//! - *random*: a draw seeded by the service's name.
//!
//! [`crate::volumes`] first puts slots on the nodes that have their data.
//!
//! Only slots that may not stay are moved. Scaling down removes the highest slots of the fullest nodes (*binpack*: of
//! the emptiest; *random*: the highest overall). The cost grows with nodes and ranges, not tasks, except for *random*.

pub mod constraint;
mod engines;
mod even_spread;
mod explanation;
mod filter;
mod needs;
mod rebalance;
mod replace_lost_node;
pub mod slots;
mod strategy;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, NodeId, Outage,
    api::EngineDescription,
    intent::{Node, Placed, PortKey, SlotSet},
    spec::{Limits, Mode, PlacementSpec, Resources},
};

pub use engines::{GenericRoom, nodes_within_constraints, uses_engines};
pub use explanation::problem;
pub use filter::Filter;
pub(crate) use filter::NodeCheck;
pub use needs::Need;
pub use rebalance::rebalance;
pub use replace_lost_node::{NodeBoard, Refill};

/// The highest node id that can run global services. Higher slot numbers are surge slots.
pub const MAX_GLOBAL: u64 = 999_999_999;

/// The tasks on a node, and their reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeLoad {
    pub tasks: u64,
    pub reserved: Resources,
}

impl NodeLoad {
    /// Adds `tasks` that reserve `each`.
    pub fn add(&mut self, tasks: u32, each: Resources) {
        let n = u64::from(tasks);
        self.tasks = self.tasks.saturating_add(n);
        let sum = |a: u64, b: u64| a.saturating_add(b.saturating_mul(n));
        self.reserved.cpu_milli = sum(self.reserved.cpu_milli, each.cpu_milli);
        self.reserved.memory = sum(self.reserved.memory, each.memory);
    }

    /// Removes `tasks` that reserve `each`.
    pub fn sub(&mut self, tasks: u32, each: Resources) {
        let n = u64::from(tasks);
        self.tasks = self.tasks.saturating_sub(n);
        let less = |a: u64, b: u64| a.saturating_sub(b.saturating_mul(n));
        self.reserved.cpu_milli = less(self.reserved.cpu_milli, each.cpu_milli);
        self.reserved.memory = less(self.reserved.memory, each.memory);
    }
}

/// A node as placement sees it.
#[derive(Debug, Clone, Copy)]
pub struct CandidateNode<'a> {
    pub id: NodeId,
    pub node: &'a Node,
    /// The load of other services, plus this service's slots that are moving away.
    pub others: NodeLoad,
    /// The service has used up its restarts on this node for now.
    pub avoid: bool,
}

/// A service named in `near`, `apart` or `after`.
#[derive(Debug, Clone, Copy)]
pub struct OtherService<'a> {
    pub name: &'a Name,
    pub exists: bool,
    /// Where its slots are; `None`: nowhere.
    pub placed: Option<&'a Placed>,
}

/// A service to place.
#[derive(Debug, Clone)]
pub struct PlacementRequest<'a> {
    pub service: &'a Name,
    pub mode: Mode,
    /// Slots, if it is replicated.
    pub replicas: u32,
    /// Slots that have ended for good, and must not be placed again.
    pub ended: SlotSet,
    pub spec: &'a PlacementSpec,
    /// Limits of each task.
    pub limits: Limits,
    /// The services of `spec.near`.
    pub near: Vec<OtherService<'a>>,
    /// The services of `spec.apart`.
    pub apart: Vec<OtherService<'a>>,
    /// The services of `spec.after`.
    pub after: Vec<OtherService<'a>>,
    /// Ports that each task holds on its node itself.
    pub host_ports: BTreeSet<PortKey>,
    /// Ports that other services hold on nodes.
    pub taken: BTreeMap<NodeId, BTreeSet<PortKey>>,
    /// Values of constraints match in any case.
    pub any_case: bool,
    /// Platforms of the image; empty: any.
    pub platforms: BTreeSet<String>,
    /// Whether slots leave nodes of other platforms. If no node has one, an update to such an image would stop all tasks.
    pub platforms_evict: bool,
    /// The nodes' engines, if the service depends on them.
    pub engines: BTreeMap<NodeId, EngineDescription>,
    /// Present if the service reserves generic resources. A missing node has no room.
    pub generic: Option<BTreeMap<NodeId, GenericRoom>>,
    /// What a node must have.
    pub needs: Vec<Need>,
    /// GPUs that each task reserves. `generic` includes them.
    pub gpus: u64,
    /// The nodes that lack a daemon which the service needs.
    pub outages: BTreeMap<NodeId, Outage>,
}

impl<'a> PlacementRequest<'a> {
    /// A request for `replicas` slots, without related services or host ports.
    pub fn new(service: &'a Name, spec: &'a PlacementSpec, replicas: u32) -> PlacementRequest<'a> {
        PlacementRequest {
            service,
            mode: Mode::Replicated,
            replicas,
            ended: SlotSet::default(),
            spec,
            limits: Limits::default(),
            near: Vec::new(),
            apart: Vec::new(),
            after: Vec::new(),
            host_ports: BTreeSet::new(),
            taken: BTreeMap::new(),
            any_case: false,
            platforms: BTreeSet::new(),
            platforms_evict: false,
            engines: BTreeMap::new(),
            generic: None,
            needs: Vec::new(),
            gpus: 0,
            outages: BTreeMap::new(),
        }
    }
}

/// Slots that move between two nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotMove {
    pub from: NodeId,
    /// `None` if no node can take them.
    pub to: Option<NodeId>,
    pub slots: SlotSet,
}

impl SlotMove {
    /// The moves that turn `before` into `after`.
    pub fn between(before: &Placed, after: &Placed) -> Vec<SlotMove> {
        let flat = |placed: &Placed| {
            let mut all: Vec<((u32, u32), NodeId)> = placed
                .iter()
                .flat_map(|(id, s)| s.0.iter().map(|r| (*r, *id)))
                .collect();
            all.sort_unstable();
            all
        };
        let mut out = Vec::new();
        for m in moves(&flat(before), &flat(after), u32::MAX) {
            if m.to.is_some_and(|to| to != m.from) {
                append_move(&mut out, m);
            }
        }
        out
    }
}

/// Appends a move, merging it with the last one if the nodes are the same.
fn append_move(out: &mut Vec<SlotMove>, more: SlotMove) {
    match out.last_mut() {
        Some(m) if m.from == more.from && m.to == more.to => m.slots = slots::union(&m.slots, &more.slots),
        _ => out.push(more),
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PlacementPlan {
    /// The new placement.
    pub placed: Placed,
    /// Existing slots that are still wanted but must leave their node, sorted by slot.
    pub moves: Vec<SlotMove>,
    /// The desired number of slots.
    pub wanted: u32,
    /// Slots without a node.
    pub unplaced: u32,
    /// The number of nodes that each filter excluded, in filter order. Set only if slots are unplaced, or a global
    /// service matches no node.
    pub excluded: Vec<(Filter, u32)>,
}

/// A node's working state during placement.
#[derive(Debug, Clone, Copy)]
struct FilledNode<'a> {
    host: &'a CandidateNode<'a>,
    /// Slots that stay.
    has: u32,
    /// Maximum total.
    cap: u32,
    /// The target count.
    want: u32,
    /// Its count before a rebalance. Breaks ties in favour of nodes that had more, so that fewer slots move.
    liked: u32,
    /// The filter that sets `cap`.
    limit: Filter,
}

/// Computes a service's placement from its current one, `before`.
///
/// `hosts` must list every node, sorted by id. Slots on unlisted nodes are moved.
pub fn place(before: &Placed, hosts: &[CandidateNode<'_>], ask: &PlacementRequest<'_>) -> PlacementPlan {
    let filters = filter::Filters::new(ask);
    if ask.mode == Mode::Global {
        return global(before, hosts, &filters, &ask.ended);
    }
    let replicas = ask.replicas;
    let (mut placed, mut lost) = (Placed::new(), Vec::new());
    let mut fills = Vec::with_capacity(hosts.len());
    let mut olds = before.iter().peekable();
    for host in hosts {
        while let Some((gone, slots)) = olds.next_if(|o| *o.0 < host.id) {
            lost.extend(slots.0.iter().map(|r| (*r, *gone)));
        }
        let slots = olds.next_if(|o| *o.0 == host.id).map(|o| o.1);
        let had = slots.map_or(0, SlotSet::len);
        let verdict = filters.node_capacity(host, had);
        if let Some(slots) = slots.filter(|s| !s.is_empty()) {
            let (stay, go) = slots::split_highest(slots, had - verdict.keeps);
            lost.extend(go.0.iter().map(|r| (*r, host.id)));
            if !stay.is_empty() {
                placed.insert(host.id, stay);
            }
        }
        fills.push(FilledNode {
            host,
            has: verdict.keeps,
            cap: verdict.cap,
            want: verdict.keeps,
            liked: 0,
            limit: verdict.limit,
        });
    }
    lost.extend(olds.flat_map(|(gone, slots)| slots.0.iter().map(|r| (*r, *gone))));

    let kept: u32 = fills.iter().map(|f| f.has).sum();
    let mut plan = PlacementPlan {
        wanted: replicas,
        ..PlacementPlan::default()
    };
    if kept >= replicas {
        strategy::drain(&mut fills, ask, &placed, kept - replicas);
        for f in fills.iter().filter(|f| f.want < f.has) {
            if let Some(slots) = placed.get_mut(&f.host.id) {
                slots::drop_highest(slots, f.has - f.want);
            }
        }
        placed.retain(|_, slots| !slots.is_empty());
        plan.placed = placed;
        return plan;
    }

    let missing = replicas - kept;
    // A slot that loses its node keeps its number; the highest are given up, if there are too many.
    lost.sort_unstable();
    let mut moving = slots::normal(lost.iter().map(|l| l.0).collect());
    let surplus = moving.len().saturating_sub(missing);
    slots::drop_highest(&mut moving, surplus);
    let last = moving.0.last().map_or(0, |r| r.1);
    let new = missing - moving.len();
    if new > 0 {
        let mut used: Vec<(u32, u32)> = placed.values().flat_map(|s| s.0.iter().copied()).collect();
        used.extend_from_slice(&moving.0);
        used.extend_from_slice(&ask.ended.0);
        used.sort_unstable();
        moving = slots::union(&moving, &slots::lowest_free(&slots::normal(used), new));
    }
    plan.unplaced = strategy::fill(&mut fills, ask, missing);
    let mut queue = slots::SlotQueue::new(moving);
    let mut given: Vec<((u32, u32), NodeId)> = Vec::new();
    for f in fills.iter().filter(|f| f.want > f.has) {
        let more = queue.take(f.want - f.has);
        given.extend(more.0.iter().map(|r| (*r, f.host.id)));
        let set = placed.entry(f.host.id).or_default();
        *set = slots::union(set, &more);
    }
    plan.placed = placed;
    plan.moves = moves(&lost, &given, last);
    if plan.unplaced > 0 {
        plan.excluded = filter::tally(fills.iter().map(|f| f.limit));
    }
    plan
}

/// Whether a node that has `had` slots of a service may have `want`.
pub fn may_have(host: &CandidateNode<'_>, ask: &PlacementRequest<'_>, had: u32, want: u32) -> bool {
    let verdict = filter::Filters::new(ask).node_capacity(host, had);
    verdict.keeps.max(verdict.cap) >= want
}

/// Whether a node may keep a slot that it has.
pub fn may_keep(host: &CandidateNode<'_>, ask: &PlacementRequest<'_>) -> bool {
    filter::Filters::new(ask).node_capacity(host, 1).keeps > 0
}

/// Places one slot on each eligible node, numbered by the node's id.
fn global(
    before: &Placed,
    hosts: &[CandidateNode<'_>],
    filters: &filter::Filters<'_>,
    ended: &SlotSet,
) -> PlacementPlan {
    let mut plan = PlacementPlan::default();
    let mut limits = Vec::new();
    for host in hosts {
        let number = Some(host.id.0).filter(|n| *n <= MAX_GLOBAL);
        let Some(slot) = number
            .and_then(|n| u32::try_from(n).ok())
            .filter(|slot| !ended.contains(*slot))
        else {
            continue;
        };
        let had = before.get(&host.id).is_some_and(|s| s.contains(slot));
        let verdict = filters.node_capacity(host, u32::from(had));
        if verdict.cap.max(verdict.keeps) > 0 {
            plan.placed.insert(host.id, SlotSet(vec![(slot, slot)]));
            continue;
        }
        // A node that the service is not intended for does not count as unplaced.
        if !verdict.limit.is_meant() {
            plan.unplaced += 1;
        }
        limits.push(verdict.limit);
    }
    plan.wanted = u32::try_from(plan.placed.len()).unwrap_or(u32::MAX) + plan.unplaced;
    if plan.wanted == 0 {
        plan.excluded = filter::tally(limits.into_iter());
    } else {
        plan.excluded = filter::tally(limits.into_iter().filter(|l| !l.is_meant()));
    }
    plan
}

/// Derives moves by merging `lost` (up to slot `last`) with `given`. Both are sorted by slot.
fn moves(lost: &[((u32, u32), NodeId)], given: &[((u32, u32), NodeId)], last: u32) -> Vec<SlotMove> {
    let mut out: Vec<SlotMove> = Vec::new();
    let mut at = 0;
    for ((mut low, high), from) in lost.iter().copied() {
        let high = high.min(last);
        while low <= high {
            while given.get(at).is_some_and(|g| g.0.1 < low) {
                at += 1;
            }
            let (upto, to) = match given.get(at) {
                Some((g, to)) if g.0 <= low => (high.min(g.1), Some(*to)),
                Some((g, _)) => (high.min(g.0 - 1), None),
                None => (high, None),
            };
            let slots = SlotSet(vec![(low, upto)]);
            append_move(&mut out, SlotMove { from, to, slots });
            low = upto + 1;
        }
    }
    out
}
