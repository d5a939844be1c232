//! The volumes that a slot mounts, and their entries in the register.

use model::{
    Intent, Name, NodeId, ServiceSpec,
    register::{Users, VolumeCopy},
    spec::{Mode, Mount, MountKind, VolumePolicy},
    task_data::is_data_bind,
};

use super::{
    scope::{DataMount, MAX_SLOTS, stays_with_all},
    unnamed,
};
use crate::files::TaskContext;

pub fn is_bind(source: &str) -> bool {
    source.starts_with('/')
}

fn holds_data(intent: &Intent, spec: &ServiceSpec, mount: &Mount) -> bool {
    match mount.kind {
        MountKind::Volume => !mount.source.is_empty(),
        MountKind::Bind if stays_with_all(intent, spec) => is_data_bind(mount),
        // `stay` does not ask whether a bind is on shared storage, so the cluster's default does not apply to binds.
        MountKind::Bind => {
            is_bind(&mount.source) && !mount.read_only && spec.fields.volumes == Some(VolumePolicy::Stay)
        }
        MountKind::Tmpfs => false,
    }
}

pub fn has_data_mounts(intent: &Intent, service: &Name, spec: &ServiceSpec) -> bool {
    spec.run().mounts.iter().any(|mount| holds_data(intent, spec, mount)) || unnamed::has_unnamed(intent, service, spec)
}

/// Whether the register follows the service's slots. Those of a global service never change their node.
pub fn is_tracked(intent: &Intent, service: &Name, spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated && spec.replicas <= MAX_SLOTS && has_data_mounts(intent, service, spec)
}

/// The writable ones come first. A name that depends on the node or the run is left out: it holds no data of the slot.
pub fn of_slot(intent: &Intent, service: &Name, spec: &ServiceSpec, slot: u32) -> Vec<DataMount> {
    let mut all = Vec::new();
    for mount in spec.run().mounts.iter().filter(|mount| holds_data(intent, spec, mount)) {
        let mut source = mount.source.clone();
        if source.contains("{{") {
            let on = |node| {
                TaskContext {
                    intent,
                    service,
                    spec,
                    slot,
                    node,
                    run: None,
                }
                .fill(&mount.source)
            };
            source = on(NodeId(0));
            if mount.source.contains(".Node") || source.contains("{{") || source != on(NodeId(u64::MAX)) {
                continue;
            }
        }
        all.push(DataMount {
            source,
            writes: !mount.read_only,
        });
    }
    all.extend(unnamed::mounted(intent, service, spec, slot));
    all.sort_by_key(|mount| !mount.writes);
    all
}

/// Like [`of_slot`], with the mounts that the slot still has while an update is pending.
pub(super) fn old_and_new(intent: &Intent, name: &Name, service: &model::intent::Service, slot: u32) -> Vec<DataMount> {
    let mut all = of_slot(intent, name, &service.spec, slot);
    for old in of_slot(intent, name, service.template(slot).0, slot) {
        if all.iter().all(|new| new.source != old.source) {
            all.push(old);
        }
    }
    all
}

pub fn copy<'a>(intent: &'a Intent, volume: &str, node: NodeId) -> Option<&'a VolumeCopy> {
    intent.register().volumes.get(volume)?.copies.get(&node)
}

pub(super) fn copies<'a>(intent: &'a Intent, volume: &str) -> impl Iterator<Item = (NodeId, &'a VolumeCopy)> + use<'a> {
    let record = intent.register().volumes.get(volume);
    record
        .into_iter()
        .flat_map(|record| &record.copies)
        .map(|(node, copy)| (*node, copy))
}

pub fn lists(users: &Users, service: &Name, slot: u32) -> bool {
    users.get(service).is_some_and(|slots| slots.contains(&slot))
}

/// Today's host name of a copy's node, or its last one.
pub fn hostname<'a>(intent: &'a Intent, node: NodeId, copy: &'a VolumeCopy) -> &'a str {
    intent.nodes.get(&node).map_or(&copy.hostname, |node| &node.hostname)
}

/// Whether a move that has not failed reads or writes this copy.
pub(super) fn is_moving(intent: &Intent, volume: &str, node: NodeId) -> bool {
    let mut open = intent.register().moves.values().filter(|open| open.failure.is_none());
    open.any(|open| [open.from, open.to].contains(&node) && open.volumes.contains(volume))
}
