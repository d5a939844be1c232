//! Decides whether a start-first update may have its additional task, the *surge* slot, beside a service's data.
//!
//! If it may not, the update goes on stop-first. A task that waits to start gets no additional task under any policy,
//! since that one would serve without the files.

use model::{
    Intent, Name, NodeId,
    intent::{Service, SlotSet},
    register::VolumeCopy,
};

use super::{
    mounts::{copies, is_tracked, slot_mounts},
    replica_files::writes_files,
    scope::{DataMount, stays, templates},
    unnamed::{has_unnamed, unnamed_of_slot},
};
use crate::stored::Rules;

/// Whether the service gets no additional task at all. That task would write beside the one that it replaces, or serve
/// without the files which that one writes.
pub(crate) fn must_stop_first(intent: &Intent, name: &Name, service: &Service) -> bool {
    Rules::of(intent).stops_writers_first
        && stays(intent, &service.spec)
        && templates(service).any(|spec| writes_files(intent, name, spec))
}

/// The data mounts of the regular slot that `surge_slot` covers for, without its unnamed volumes.
///
/// A name such as `data-{{.Task.Slot}}` is new for an additional slot, so only the regular slot's volume shows
/// whether that mount holds data. Unless the additional slot stands in for a particular one, the lowest is taken.
fn mounts_of_regular_slot(intent: &Intent, name: &Name, service: &Service, surge_slot: u32) -> Vec<DataMount> {
    let regular = SlotSet::stands_for(surge_slot)
        .or_else(|| intent.placements.get(name)?.values().flat_map(SlotSet::iter).min())
        .unwrap_or(surge_slot);
    let unnamed = unnamed_of_slot(intent, name, regular).into_iter().flatten();
    let unnamed = Vec::from_iter(unnamed.map(|(_, volume)| &volume.name));

    let mut mounts = slot_mounts(intent, name, &service.spec, regular);
    mounts.retain(|mount| !unnamed.contains(&&mount.source));
    mounts
}

/// Whether the additional task of a start-first update would find the service's data on `node`. With `stay` it
/// must not be a second writer of that data either.
pub(crate) fn has_data_for_surge(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> bool {
    // An unnamed volume belongs to one slot, so an additional slot never has it. Under `move`, where only a drain has
    // kept the volume, the additional task starts on an empty one, as it did before.
    if stays(intent, &service.spec) && has_unnamed(intent, name, &service.spec) {
        return false;
    }
    if !is_tracked(intent, name, &service.spec) {
        return true;
    }

    let is_used = |copy: &VolumeCopy| copy.users.contains_key(name);
    let regular_mounts = mounts_of_regular_slot(intent, name, service, slot);

    for (mount, regular_mount) in slot_mounts(intent, name, &service.spec, slot)
        .iter()
        .zip(regular_mounts)
    {
        let has_data = copies(intent, &regular_mount.source).any(|(_, copy)| is_used(copy));
        if !has_data {
            continue;
        }

        let is_second_writer = mount.writes && stays(intent, &service.spec);
        let is_on_node = copies(intent, &mount.source).any(|(holder, copy)| holder == node && is_used(copy));
        if is_second_writer || !is_on_node {
            return false;
        }
    }
    true
}
