//! Rebalances running slots on request, and those that an update replaces.
//!
//! [`place`] never moves a slot that may stay, so a node that joins or returns gets none of the existing ones.
//! A rebalance computes how many slots each node would get from scratch, and moves slots towards those counts.

use model::{
    NodeId,
    intent::{Availability, Placed, SlotSet, slots},
    spec::{Mode, Strategy},
};

use super::{
    CandidateNode, NodeQuota, PlacementPlan, PlacementRequest, add_slots, derive_moves,
    even_spread::{self, Bin, TieBreak},
    filter::Filters,
    place, ranges_on, slots_in, strategy,
};

/// The number of slots that a node should give up, or receive.
struct Transfer {
    node: NodeId,
    count: u32,
}

/// Like [`place`], but also moves up to `budget` slots towards a fresh placement. Slots that fit nowhere else stay.
/// Global and random placements are not rebalanced.
pub fn rebalance(
    before: &Placed,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
    budget: u32,
) -> PlacementPlan {
    let mut plan = place(before, hosts, request);
    if request.mode == Mode::Global || request.spec.strategy == Strategy::Random || plan.unplaced > 0 {
        return plan;
    }

    let mut donors = Vec::new();
    let mut recipients = Vec::new();
    for quota in ideal_quotas(&plan.placed, hosts, request) {
        let node = quota.host.id;
        let count = quota.before_rebalance.abs_diff(quota.target);
        // A node without its daemons could not stop the task that it gives up.
        if quota.before_rebalance > quota.target && !request.outages.contains_key(&node) {
            donors.push(Transfer { node, count });
        } else if quota.target > quota.before_rebalance {
            recipients.push(Transfer { node, count });
        }
    }

    let move_count = total_slots(&donors).min(total_slots(&recipients)).min(budget);
    limit_transfers(&mut donors, move_count);
    limit_transfers(&mut recipients, move_count);
    move_slots(&mut plan, &donors, &recipients);
    plan
}

/// Finds the nodes that the `movable` slots would get if they were new. Returns those that differ from `placed`.
pub fn respread(
    placed: &Placed,
    movable: &Placed,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) -> Placed {
    if request.mode == Mode::Global || request.spec.strategy == Strategy::Random {
        return Placed::new();
    }
    let count_on = |slots: &Placed, node: NodeId| slots.get(&node).map_or(0, SlotSet::len);

    let filters = Filters::new(request);
    let mut quotas = Vec::with_capacity(hosts.len());
    for host in hosts {
        let count = count_on(placed, host.id);
        let staying = count - count_on(movable, host.id);
        let capacity = filters.node_capacity(host, count);
        // A paused node keeps its movable slots only as far as the others lack room.
        let is_paused = host.node.availability == Availability::Pause;
        quotas.push(NodeQuota {
            host,
            current: staying,
            cap: if is_paused { staying } else { capacity.cap.max(count) },
            target: staying,
            before_rebalance: 0,
            has_movable: staying < count,
            limit: capacity.limit,
        });
    }
    strategy::raise_targets(&mut quotas, request, movable.values().map(SlotSet::len).sum());

    let mut surplus = SlotSet::default();
    for quota in quotas.iter().filter(|quota| quota.has_movable) {
        let excess = count_on(placed, quota.host.id).saturating_sub(quota.target);
        surplus = slots::union(&surplus, &slots::split_highest(&movable[&quota.host.id], excess).1);
    }
    let mut queue = slots::SlotQueue::new(surplus);
    let gains = quotas.iter().map(|quota| {
        let node = quota.host.id;
        (node, queue.take(quota.target.saturating_sub(count_on(placed, node))))
    });
    gains.filter(|(_, slots)| !slots.is_empty()).collect()
}

/// Computes each node's target as if all slots of `placed` were new.
fn ideal_quotas<'a>(
    placed: &Placed,
    hosts: &'a [CandidateNode<'a>],
    request: &PlacementRequest<'_>,
) -> Vec<NodeQuota<'a>> {
    let filters = Filters::new(request);
    let mut quotas = Vec::with_capacity(hosts.len());
    for host in hosts {
        let count = placed.get(&host.id).map_or(0, SlotSet::len);
        // A node that takes no new slots may keep its own. All others start empty.
        let takes_new_slots =
            host.node.availability == Availability::Active && !host.avoid && !request.outages.contains_key(&host.id);
        let capacity = filters.node_capacity(host, if takes_new_slots { 0 } else { count });
        quotas.push(NodeQuota {
            host,
            current: 0,
            cap: capacity.cap,
            target: 0,
            before_rebalance: count,
            has_movable: false,
            limit: capacity.limit,
        });
    }

    let total = placed.values().map(SlotSet::len).sum();
    strategy::raise_targets(&mut quotas, request, total);
    quotas
}

fn total_slots(transfers: &[Transfer]) -> u32 {
    transfers.iter().map(|transfer| transfer.count).sum()
}

/// Cuts the transfers down to `total` slots, serving first the nodes that are furthest from their target.
fn limit_transfers(transfers: &mut Vec<Transfer>, total: u32) {
    let mut imbalances: Vec<Bin> = transfers
        .iter()
        .zip(0..)
        .map(|(transfer, id)| Bin {
            current: transfer.count,
            target: transfer.count,
            cap: transfer.count,
            tie: TieBreak {
                id,
                ..TieBreak::default()
            },
        })
        .collect();
    even_spread::remove_evenly(&mut imbalances, total);

    for (transfer, remaining) in transfers.iter_mut().zip(imbalances) {
        transfer.count -= remaining.target;
    }
    transfers.retain(|transfer| transfer.count > 0);
}

/// Hands the highest slots of the donors to the recipients, and records the moves in `plan`.
fn move_slots(plan: &mut PlacementPlan, donors: &[Transfer], recipients: &[Transfer]) {
    let mut evicted = Vec::new();
    for donor in donors {
        let Some(slots) = plan.placed.get_mut(&donor.node) else {
            continue;
        };
        let (staying, leaving) = slots::split_highest(slots, donor.count);
        evicted.extend(ranges_on(donor.node, &leaving));
        *slots = staying;
    }
    evicted.sort_unstable();

    let mut queue = slots::SlotQueue::new(slots_in(&evicted));
    let mut assigned = Vec::new();
    for recipient in recipients {
        let added = queue.take(recipient.count);
        assigned.extend(ranges_on(recipient.node, &added));
        add_slots(&mut plan.placed, recipient.node, &added);
    }

    let highest_moved = evicted.last().map_or(0, |range| range.last);
    plan.placed.retain(|_, slots| !slots.is_empty());
    plan.moves.extend(derive_moves(&evicted, &assigned, highest_moved));
}
