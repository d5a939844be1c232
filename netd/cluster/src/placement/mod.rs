//! Places a service's slots, as a pure function of the current placement and the nodes.
//!
//! A *slot* is the numbered place of one task, and a *placement* maps each node to its ranges of slots. The state
//! machine calls [`place`] while it applies a command, so every manager must compute the same result.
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
mod strategy;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, NodeId, Outage,
    api::EngineDescription,
    intent::{Node, Placed, PortKey, SlotSet, slots},
    spec::{Limits, Mode, PlacementSpec, Resources},
};

pub use engines::{describe_mismatch, nodes_within_constraints, uses_engines};
pub use explanation::describe_problem;
pub(crate) use filter::NodeCheck;
pub use filter::{Filter, GenericRoom};
pub use needs::Need;
pub use rebalance::{rebalance, respread};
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
    /// Adds `tasks` that reserve `per_task`.
    pub fn add(&mut self, tasks: u32, per_task: Resources) {
        let n = u64::from(tasks);
        self.tasks = self.tasks.saturating_add(n);
        let reserved = &mut self.reserved;
        reserved.cpu_milli = reserved.cpu_milli.saturating_add(per_task.cpu_milli.saturating_mul(n));
        reserved.memory = reserved.memory.saturating_add(per_task.memory.saturating_mul(n));
    }

    /// Removes `tasks` that reserve `per_task`.
    pub fn sub(&mut self, tasks: u32, per_task: Resources) {
        self.tasks = self.tasks.saturating_sub(u64::from(tasks));
        self.unreserve(tasks, per_task);
    }

    /// Frees what `tasks` reserve, and still counts them.
    pub fn unreserve(&mut self, tasks: u32, per_task: Resources) {
        let n = u64::from(tasks);
        let reserved = &mut self.reserved;
        reserved.cpu_milli = reserved.cpu_milli.saturating_sub(per_task.cpu_milli.saturating_mul(n));
        reserved.memory = reserved.memory.saturating_sub(per_task.memory.saturating_mul(n));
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

impl OtherService<'_> {
    fn is_on(&self, node: NodeId) -> bool {
        self.placed.is_some_and(|placed| placed.contains_key(&node))
    }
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
    /// Whether slots leave nodes of other platforms. It is off if no node can run the image, because an update to
    /// that image would otherwise stop all tasks.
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
    /// Whether spreading over labels overlooks the slots on nodes that take no more. Only old logs need that.
    pub spread_ignores_full_nodes: bool,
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
            spread_ignores_full_nodes: false,
        }
    }

    /// Whether the service's own rules limit the number of its tasks on one node.
    pub(crate) fn limits_tasks_per_node(&self) -> bool {
        !self.host_ports.is_empty()
            || self.spec.max_per_node.is_some()
            || self.spec.apart.contains(self.service)
            || self.generic.is_some()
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
        let mut moves = Vec::new();
        for step in derive_moves(&sorted_ranges(before), &sorted_ranges(after), u32::MAX) {
            if step.to.is_some_and(|to| to != step.from) {
                append_move(&mut moves, step);
            }
        }
        moves
    }
}

/// The slots `first..=last` on one node. Ordered by slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct NodeRange {
    first: u32,
    last: u32,
    node: NodeId,
}

fn ranges_on(node: NodeId, slots: &SlotSet) -> impl Iterator<Item = NodeRange> {
    slots
        .0
        .iter()
        .map(move |&(first, last)| NodeRange { first, last, node })
}

fn sorted_ranges(placed: &Placed) -> Vec<NodeRange> {
    let mut ranges: Vec<_> = placed.iter().flat_map(|(id, slots)| ranges_on(*id, slots)).collect();
    ranges.sort_unstable();
    ranges
}

fn slots_in(sorted: &[NodeRange]) -> SlotSet {
    slots::merge_sorted(sorted.iter().map(|range| (range.first, range.last)).collect())
}

fn add_slots(placed: &mut Placed, node: NodeId, added: &SlotSet) {
    let on_node = placed.entry(node).or_default();
    *on_node = slots::union(on_node, added);
}

/// Appends a move, merging it with the last one if the nodes are the same.
fn append_move(moves: &mut Vec<SlotMove>, next: SlotMove) {
    match moves.last_mut() {
        Some(last) if last.from == next.from && last.to == next.to => {
            last.slots = slots::union(&last.slots, &next.slots)
        }
        _ => moves.push(next),
    }
}

/// The result of [`place`] or [`rebalance()`].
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
struct NodeQuota<'a> {
    host: &'a CandidateNode<'a>,
    /// Slots that stay.
    current: u32,
    /// Maximum total.
    cap: u32,
    /// The count that the strategy has chosen.
    target: u32,
    /// Its count before a rebalance. Breaks ties in favour of nodes that had more, so that fewer slots move.
    before_rebalance: u32,
    /// Whether it has a slot that an update may move.
    has_movable: bool,
    /// The filter that sets `cap`.
    limit: Filter,
}

/// Computes a service's placement from its current one, `before`.
///
/// `hosts` must list every node, sorted by id. Slots on unlisted nodes are moved.
pub fn place(before: &Placed, hosts: &[CandidateNode<'_>], request: &PlacementRequest<'_>) -> PlacementPlan {
    let filters = filter::Filters::new(request);
    if request.mode == Mode::Global {
        return place_global(before, hosts, &filters, &request.ended);
    }

    let retained = retain_allowed_slots(before, hosts, &filters);
    let kept: u32 = retained.quotas.iter().map(|quota| quota.current).sum();
    if kept >= request.replicas {
        scale_down(retained, request, kept - request.replicas)
    } else {
        scale_up(retained, request, request.replicas - kept)
    }
}

/// What the filters leave of a placement.
struct Retained<'a> {
    placed: Placed,
    /// The slots that must leave their nodes.
    evicted: Vec<NodeRange>,
    /// One entry for each candidate node.
    quotas: Vec<NodeQuota<'a>>,
}

fn retain_allowed_slots<'a>(
    before: &Placed,
    hosts: &'a [CandidateNode<'a>],
    filters: &filter::Filters<'_>,
) -> Retained<'a> {
    let mut placed = Placed::new();
    let mut evicted = Vec::new();
    let mut quotas = Vec::with_capacity(hosts.len());

    // Both `before` and `hosts` are sorted by node id, so one pass joins them.
    let mut previous = before.iter().peekable();
    for host in hosts {
        while let Some((unlisted, slots)) = previous.next_if(|(id, _)| **id < host.id) {
            evicted.extend(ranges_on(*unlisted, slots));
        }

        let slots = previous.next_if(|(id, _)| **id == host.id).map(|(_, slots)| slots);
        let count = slots.map_or(0, SlotSet::len);
        let capacity = filters.node_capacity(host, count);
        if let Some(slots) = slots
            && !slots.is_empty()
        {
            let (staying, leaving) = slots::split_highest(slots, count - capacity.keeps);
            evicted.extend(ranges_on(host.id, &leaving));
            if !staying.is_empty() {
                placed.insert(host.id, staying);
            }
        }

        quotas.push(NodeQuota {
            host,
            current: capacity.keeps,
            cap: capacity.cap,
            target: capacity.keeps,
            before_rebalance: 0,
            has_movable: false,
            limit: capacity.limit,
        });
    }
    evicted.extend(previous.flat_map(|(unlisted, slots)| ranges_on(*unlisted, slots)));

    Retained {
        placed,
        evicted,
        quotas,
    }
}

/// Removes `surplus` slots. The evicted slots are dropped too, since enough others remain.
fn scale_down(retained: Retained<'_>, request: &PlacementRequest<'_>, surplus: u32) -> PlacementPlan {
    let Retained {
        mut placed, mut quotas, ..
    } = retained;

    strategy::lower_targets(&mut quotas, request, &placed, surplus);
    for quota in quotas.iter().filter(|quota| quota.target < quota.current) {
        if let Some(slots) = placed.get_mut(&quota.host.id) {
            slots::drop_highest(slots, quota.current - quota.target);
        }
    }
    placed.retain(|_, slots| !slots.is_empty());

    PlacementPlan {
        placed,
        wanted: request.replicas,
        ..PlacementPlan::default()
    }
}

/// Finds nodes for `missing` slots: the evicted ones, and as many new ones as it takes.
fn scale_up(retained: Retained<'_>, request: &PlacementRequest<'_>, missing: u32) -> PlacementPlan {
    let Retained {
        mut placed,
        mut evicted,
        mut quotas,
    } = retained;

    // A slot that loses its node keeps its number; the highest are given up, if there are too many.
    evicted.sort_unstable();
    let mut pending = slots_in(&evicted);
    let surplus = pending.len().saturating_sub(missing);
    slots::drop_highest(&mut pending, surplus);
    let highest_moved = pending.0.last().map_or(0, |(_, last)| *last);

    let new_count = missing - pending.len();
    if new_count > 0 {
        let used = slots::union_all(placed.values().chain([&pending, &request.ended]));
        pending = slots::union(&pending, &slots::lowest_free(&used, new_count));
    }

    let unplaced = strategy::raise_targets(&mut quotas, request, missing);
    let mut queue = slots::SlotQueue::new(pending);
    let mut assigned = Vec::new();
    for quota in quotas.iter().filter(|quota| quota.target > quota.current) {
        let added = queue.take(quota.target - quota.current);
        assigned.extend(ranges_on(quota.host.id, &added));
        add_slots(&mut placed, quota.host.id, &added);
    }

    let excluded = if unplaced > 0 {
        filter::count_exclusions(quotas.iter().map(|quota| quota.limit))
    } else {
        Vec::new()
    };
    PlacementPlan {
        placed,
        moves: derive_moves(&evicted, &assigned, highest_moved),
        wanted: request.replicas,
        unplaced,
        excluded,
    }
}

/// Whether a node that has `current` slots of a service may have `target`.
pub fn may_have(host: &CandidateNode<'_>, request: &PlacementRequest<'_>, current: u32, target: u32) -> bool {
    let capacity = filter::Filters::new(request).node_capacity(host, current);
    capacity.keeps.max(capacity.cap) >= target
}

/// Whether a node may keep a slot that it has.
pub fn may_keep(host: &CandidateNode<'_>, request: &PlacementRequest<'_>) -> bool {
    filter::Filters::new(request).node_capacity(host, 1).keeps > 0
}

/// Places one slot on each eligible node, numbered by the node's id.
fn place_global(
    before: &Placed,
    hosts: &[CandidateNode<'_>],
    filters: &filter::Filters<'_>,
    ended: &SlotSet,
) -> PlacementPlan {
    let mut plan = PlacementPlan::default();
    let mut limits = Vec::new();
    for host in hosts {
        let Ok(slot) = u32::try_from(host.id.0) else { continue };
        if host.id.0 > MAX_GLOBAL || ended.contains(slot) {
            continue;
        }

        let has_slot = before.get(&host.id).is_some_and(|s| s.contains(slot));
        let capacity = filters.node_capacity(host, u32::from(has_slot));
        if capacity.cap.max(capacity.keeps) > 0 {
            plan.placed.insert(host.id, SlotSet(vec![(slot, slot)]));
            continue;
        }

        // A node that the service is not intended for does not count as unplaced.
        if !capacity.limit.defines_eligible_nodes() {
            plan.unplaced += 1;
        }
        limits.push(capacity.limit);
    }

    plan.wanted = u32::try_from(plan.placed.len()).unwrap_or(u32::MAX) + plan.unplaced;
    if plan.wanted == 0 {
        plan.excluded = filter::count_exclusions(limits.into_iter());
    } else {
        plan.excluded = filter::count_exclusions(limits.into_iter().filter(|limit| !limit.defines_eligible_nodes()));
    }
    plan
}

/// Pairs the `evicted` slots up to `highest_slot` with their new nodes in `assigned`. Both are sorted by slot.
fn derive_moves(evicted: &[NodeRange], assigned: &[NodeRange], highest_slot: u32) -> Vec<SlotMove> {
    let mut moves = Vec::new();
    let mut assigned = assigned.iter().peekable();
    for source in evicted {
        let mut first = source.first;
        let last = source.last.min(highest_slot);

        // Cut the range wherever its destination changes.
        while first <= last {
            while assigned.next_if(|range| range.last < first).is_some() {}
            let (piece_end, to) = match assigned.peek() {
                Some(range) if range.first <= first => (last.min(range.last), Some(range.node)),
                Some(range) => (last.min(range.first - 1), None),
                None => (last, None),
            };

            let slots = SlotSet(vec![(first, piece_end)]);
            append_move(
                &mut moves,
                SlotMove {
                    from: source.node,
                    to,
                    slots,
                },
            );
            first = piece_end + 1;
        }
    }
    moves
}
