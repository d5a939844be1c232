//! The strategies that choose among eligible nodes: spread, binpack and random.
//!
//! A strategy decides only how many slots each node gets, by setting [`NodeQuota::target`]. The caller picks the
//! slot numbers. Groups of nodes are passed around as indices into `quotas`.

use std::{cmp::Reverse, collections::BTreeMap};

use model::{
    Name,
    intent::Placed,
    spec::{Resources, Strategy},
};

use super::{
    NodeQuota, PlacementRequest,
    constraint::NodeAttribute,
    even_spread::{self, Bin, TieBreak},
};

/// Shares of a machine are counted in millionths, to stay in integer arithmetic.
const FULL_SHARE: u64 = 1_000_000;
/// Tasks per node are counted in thousandths, for the same reason.
const LOAD_SCALE: u64 = 1000;

/// Raises the targets by `count` slots in all. Returns the number that did not fit.
pub(super) fn raise_targets(quotas: &mut [NodeQuota<'_>], request: &PlacementRequest<'_>, count: u32) -> u32 {
    // A full or paused node gets no slot, but those that it has count for its zone.
    let counts = |quota: &NodeQuota<'_>| has_room(quota) || (quota.current > 0 && !request.spread_ignores_full_nodes);
    let nodes = (0..quotas.len()).filter(|i| counts(&quotas[*i])).collect();
    spread_over_keys(quotas, nodes, &spread_keys(request), count, request, Direction::Add)
}

fn has_room(quota: &NodeQuota<'_>) -> bool {
    quota.cap > quota.current
}

/// Lowers the targets by `count` slots in all.
pub(super) fn lower_targets(quotas: &mut [NodeQuota<'_>], request: &PlacementRequest<'_>, placed: &Placed, count: u32) {
    if count == 0 {
        return;
    }
    let occupied = (0..quotas.len()).filter(|i| quotas[*i].current > 0).collect();
    spread_over_keys(
        quotas,
        occupied,
        &spread_keys(request),
        count,
        request,
        Direction::Remove(placed),
    );
}

/// Whether slots are being added or removed.
#[derive(Clone, Copy)]
enum Direction<'p> {
    Add,
    Remove(&'p Placed),
}

impl Direction<'_> {
    /// Adds or removes `count` slots evenly. Returns the number that did not fit.
    fn level_bins(self, bins: &mut [Bin], count: u32) -> u32 {
        match self {
            Direction::Add => even_spread::add_evenly(bins, count),
            Direction::Remove(_) => {
                even_spread::remove_evenly(bins, count);
                0
            }
        }
    }
}

fn spread_keys(request: &PlacementRequest<'_>) -> Vec<NodeAttribute> {
    // Validation has already rejected malformed keys.
    request
        .spec
        .spread
        .iter()
        .filter_map(|key| NodeAttribute::parse(key).ok())
        .collect()
}

/// Spreads `count` slots over the values of the first key, such as zones, then within each value over the next key.
/// Returns the number that did not fit.
fn spread_over_keys(
    quotas: &mut [NodeQuota<'_>],
    nodes: Vec<usize>,
    keys: &[NodeAttribute],
    count: u32,
    request: &PlacementRequest<'_>,
    direction: Direction<'_>,
) -> u32 {
    let Some((key, remaining_keys)) = keys.split_first() else {
        return apply_strategy(quotas, nodes, count, request, direction);
    };

    let mut groups: BTreeMap<Option<String>, Vec<usize>> = BTreeMap::new();
    for i in nodes {
        let host = quotas[i].host;
        let value = key.of(host.id, host.node, request.engines.get(&host.id));
        groups.entry(value.map(|v| v.into_owned())).or_default().push(i);
    }

    let mut bins: Vec<Bin> = groups
        .values()
        .zip(0..)
        .map(|(nodes, id)| group_bin(quotas, nodes, id))
        .collect();
    let mut unplaced = direction.level_bins(&mut bins, count);
    for (bin, nodes) in bins.iter().zip(groups.into_values()) {
        let share = bin.target.abs_diff(bin.current);
        if share > 0 {
            unplaced += spread_over_keys(quotas, nodes, remaining_keys, share, request, direction);
        }
    }
    unplaced
}

/// Sums a group of nodes into one bin. A tie goes to the group with the lower load per node.
fn group_bin(quotas: &[NodeQuota<'_>], nodes: &[usize], id: u64) -> Bin {
    let mut current = 0u32;
    let mut cap = 0u32;
    let mut before_rebalance = 0u32;
    let mut other_tasks = 0u64;
    for quota in nodes.iter().map(|i| &quotas[*i]) {
        current = current.saturating_add(quota.current);
        cap = cap.saturating_add(quota.cap.max(quota.current));
        before_rebalance = before_rebalance.saturating_add(quota.before_rebalance);
        other_tasks += quota.host.others.tasks;
    }

    Bin {
        current,
        target: current,
        cap,
        tie: TieBreak {
            before_rebalance: Reverse(before_rebalance),
            has_movable: Reverse(nodes.iter().any(|i| quotas[*i].has_movable)),
            load: other_tasks.saturating_mul(LOAD_SCALE) / nodes.len().max(1) as u64,
            id,
        },
    }
}

fn node_bin(quota: &NodeQuota<'_>) -> Bin {
    Bin {
        current: quota.current,
        target: quota.current,
        cap: quota.cap,
        tie: TieBreak {
            before_rebalance: Reverse(quota.before_rebalance),
            load: quota.host.others.tasks,
            has_movable: Reverse(quota.has_movable),
            id: quota.host.id.0,
        },
    }
}

/// Applies the service's strategy to one group of nodes. Returns the number of slots that did not fit.
fn apply_strategy(
    quotas: &mut [NodeQuota<'_>],
    mut nodes: Vec<usize>,
    count: u32,
    request: &PlacementRequest<'_>,
    direction: Direction<'_>,
) -> u32 {
    if matches!(direction, Direction::Add) {
        nodes.retain(|i| has_room(&quotas[*i]));
    }

    match (request.spec.strategy, direction) {
        (Strategy::Spread, _) => {
            let mut bins: Vec<Bin> = nodes.iter().map(|i| node_bin(&quotas[*i])).collect();
            let unplaced = direction.level_bins(&mut bins, count);
            for (i, bin) in nodes.iter().zip(bins) {
                quotas[*i].target = bin.target;
            }
            unplaced
        }
        (Strategy::Binpack, Direction::Add) => fill_fullest(quotas, nodes, count, request.spec.reserve),
        (Strategy::Binpack, Direction::Remove(_)) => {
            drain_emptiest(quotas, nodes, count, request.spec.reserve);
            0
        }
        (Strategy::Random, Direction::Add) => assign_randomly(quotas, nodes, count, request.service),
        (Strategy::Random, Direction::Remove(placed)) => {
            remove_highest_slots(quotas, &nodes, placed, count);
            0
        }
    }
}

/// A node's reserved share in millionths and its task count, including the slots that stay.
fn fullness(quota: &NodeQuota<'_>, per_task: Resources) -> (u64, u64) {
    let mut load = quota.host.others;
    load.add(quota.current.max(quota.before_rebalance), per_task);

    let total = quota.host.node.machine.capacity;
    if total == Resources::default() {
        return (0, load.tasks);
    }
    let cpu = reserved_share(load.reserved.cpu_milli, total.cpu_milli);
    let memory = reserved_share(load.reserved.memory, total.memory);
    (cpu.max(memory), load.tasks)
}

fn reserved_share(used: u64, total: u64) -> u64 {
    let share = u128::from(used) * u128::from(FULL_SHARE) / u128::from(total.max(1));
    u64::try_from(share).unwrap_or(u64::MAX).min(FULL_SHARE)
}

/// Fills the fullest node with room first. Returns the number of slots that did not fit.
fn fill_fullest(quotas: &mut [NodeQuota<'_>], mut nodes: Vec<usize>, mut count: u32, per_task: Resources) -> u32 {
    nodes.sort_by_cached_key(|i| (Reverse(fullness(&quotas[*i], per_task)), quotas[*i].host.id));
    for i in nodes {
        let quota = &mut quotas[i];
        let more = quota.cap.saturating_sub(quota.current).min(count);
        quota.target = quota.current + more;
        count -= more;
    }
    count
}

/// Removes from the emptiest node first, so that fewer nodes stay in use.
fn drain_emptiest(quotas: &mut [NodeQuota<'_>], mut nodes: Vec<usize>, mut count: u32, per_task: Resources) {
    nodes.sort_by_cached_key(|i| (fullness(&quotas[*i], per_task), Reverse(quotas[*i].host.id)));
    for i in nodes {
        let quota = &mut quotas[i];
        let fewer = quota.current.min(count);
        quota.target = quota.current - fewer;
        count -= fewer;
    }
}

/// Assigns each slot to a pseudo-random node, identically on every manager. Returns the number that did not fit.
fn assign_randomly(quotas: &mut [NodeQuota<'_>], mut with_room: Vec<usize>, count: u32, service: &Name) -> u32 {
    let seed = fnv1a(service);
    let already_placed: u32 = with_room
        .iter()
        .map(|i| quotas[*i].current)
        .fold(0, u32::saturating_add);
    for n in 0..count {
        if with_room.is_empty() {
            return count - n;
        }

        let number = splitmix64(seed ^ u64::from(already_placed.saturating_add(n)));
        let at = usize::try_from(number % with_room.len() as u64).unwrap_or(0);
        let quota = &mut quotas[with_room[at]];
        quota.target += 1;
        if quota.target >= quota.cap {
            with_room.swap_remove(at);
        }
    }
    0
}

/// Removes the highest slots overall.
fn remove_highest_slots(quotas: &mut [NodeQuota<'_>], nodes: &[usize], placed: &Placed, mut count: u32) {
    let mut ranges = Vec::new();
    for &i in nodes {
        if let Some(slots) = placed.get(&quotas[i].host.id) {
            ranges.extend(slots.0.iter().map(|range| (*range, i)));
        }
    }
    ranges.sort_unstable_by_key(|&((first, last), i)| Reverse((last, first, i)));

    for ((first, last), i) in ranges {
        let fewer = (last - first + 1).min(count);
        quotas[i].target -= fewer;
        count -= fewer;
        if count == 0 {
            return;
        }
    }
}

fn fnv1a(name: &Name) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0100_0000_01b3;
    name.as_str()
        .bytes()
        .fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

/// The SplitMix64 finaliser, which scatters nearby inputs.
fn splitmix64(n: u64) -> u64 {
    let n = n.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let n = (n ^ (n >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    n ^ (n >> 31)
}
