//! Orders the writes of a plan that changes an allow list.
//!
//! All ports of a service share one list, and an update may change both. While old and new ports exist side by side,
//! the list therefore holds only the clients that both versions admit.
//!
//! The list shrinks to that intersection, then the ports change, and then the list grows. So wherever the two versions
//! agree about a client and a port, the kernel agrees with them after every write, even if netd dies in between.
//! Property tests check that here and for iptables. nf_tables needs no such order, since it changes in one transaction.

use std::collections::{BTreeMap, BTreeSet};

use ebpf_abi::{
    SvcKey, SvcVal,
    options::{OptionKey, SVC_ALLOW},
    port_ranges::service_of_handle,
};

use super::{
    desired::DesiredMaps,
    maps::{MapStep, ObservedMaps},
};

/// The parts of a plan, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// Adds the new prefixes that admit no further client.
    AddCommonSources,
    /// Removes the old prefixes that admit too many. The intersection remains.
    Narrow,
    Write,
    /// All ranges of a service share an entry, so their blocks of ports change while that entry has a list.
    ChangeRanges,
    LiftListFromRanges,
    Remove,
    Widen,
    RemoveCommonSources,
}

/// The allow list of one service before and after a plan.
#[derive(Default)]
struct ListChange {
    /// Whether a port has a list now. That list can be empty, after an interrupted plan.
    is_in_force: bool,
    old: BTreeSet<OptionKey>,
    /// Empty if everybody will be admitted.
    new: BTreeSet<OptionKey>,
}

/// Reorders `steps`, in which the removals come last. The steps of other services keep their order.
pub(super) fn order_steps(steps: Vec<MapStep>, desired: &DesiredMaps, observed: &ObservedMaps) -> Vec<MapStep> {
    let changes = find_changes(&steps, desired, observed);
    if changes.is_empty() {
        return steps;
    }

    let mut phased = Vec::with_capacity(steps.len());
    for step in steps {
        if let MapStep::Service { key, value } = step
            && lifts_list_from_ranges(&key, &value, observed)
        {
            // The entry must move to its new row on time, so it is written twice.
            let value = SvcVal {
                flags: value.flags | SVC_ALLOW,
                ..value
            };
            phased.push((Phase::Write, MapStep::Service { key, value }));
            phased.push((Phase::LiftListFromRanges, step));
        } else {
            phased.push((choose_phase(&step, &changes, observed), step));
        }
    }
    phased.sort_by_key(|(phase, _)| *phase);
    phased.into_iter().map(|(_, step)| step).collect()
}

/// Describes the services that have or get a list, by their indices. It visits only the entries that the plan covers.
fn find_changes(steps: &[MapStep], desired: &DesiredMaps, observed: &ObservedMaps) -> BTreeMap<u32, ListChange> {
    let mut changes: BTreeMap<u32, ListChange> = BTreeMap::new();
    if steps.is_empty() {
        return changes;
    }

    for key in desired.options.keys().filter(|key| key.is_allowed_source()) {
        let change = changes.entry(key.service).or_default();
        change.new.insert(*key);
        if observed.options.contains_key(key) {
            change.old.insert(*key);
        }
    }

    let mut service_keys = Vec::from_iter(desired.services.keys());
    for step in steps {
        match step {
            MapStep::RemoveOption { key } if key.is_allowed_source() => {
                changes.entry(key.service).or_default().old.insert(*key);
            }
            MapStep::RemoveService { key } => service_keys.push(key),
            _ => {}
        }
    }
    for entry in service_keys.into_iter().filter_map(|key| observed.services.get(key)) {
        if has_list(entry) {
            changes.entry(entry.id).or_default().is_in_force = true;
        }
    }
    changes
}

fn choose_phase(step: &MapStep, changes: &BTreeMap<u32, ListChange>, observed: &ObservedMaps) -> Phase {
    let is_block_with_list = |key: &OptionKey, handle: Option<&u32>| {
        let service = handle.copied().and_then(service_of_handle);
        key.is_port_block() && service.is_some_and(|service| changes.contains_key(&service))
    };

    match step {
        MapStep::Option { key, .. } if key.is_allowed_source() => match changes.get(&key.service) {
            Some(change) if change.is_in_force && !covers(&change.old, key) => Phase::Widen,
            _ => Phase::AddCommonSources,
        },
        MapStep::RemoveOption { key } if key.is_allowed_source() => match changes.get(&key.service) {
            Some(change) if change.new.is_empty() || covers(&change.new, key) => Phase::RemoveCommonSources,
            _ => Phase::Narrow,
        },
        MapStep::Option { key, value } if is_block_with_list(key, Some(value)) => Phase::ChangeRanges,
        MapStep::RemoveOption { key } if is_block_with_list(key, observed.options.get(key)) => Phase::ChangeRanges,
        MapStep::RemoveService { .. } | MapStep::RemoveTarget { .. } | MapStep::RemoveOption { .. } => Phase::Remove,
        _ => Phase::Write,
    }
}

fn has_list(entry: &SvcVal) -> bool {
    entry.flags & SVC_ALLOW != 0
}

fn lifts_list_from_ranges(key: &SvcKey, value: &SvcVal, observed: &ObservedMaps) -> bool {
    // Of the published entries, only those of ranges have no target port.
    value.tport == 0 && !has_list(value) && observed.services.get(key).is_some_and(has_list)
}

/// Whether `list` has a prefix that contains `source`. Two prefixes are nested or disjoint, so those that the other
/// list covers make up the intersection.
fn covers(list: &BTreeSet<OptionKey>, source: &OptionKey) -> bool {
    source.enclosing_prefixes().any(|prefix| list.contains(&prefix))
}
