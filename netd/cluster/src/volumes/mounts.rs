//! Resolves the mounts in which a slot (a service's replica) keeps data, and looks them up in the register.
//!
//! The *register* in the Raft log lists, for each volume name or bind path, the nodes that have a *copy* of it.

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::MAX_SLOTS,
    register::{Users, VolumeCopy},
    spec::{Mode, Mount, MountKind, VolumePolicy},
    storage::Storage,
};

use super::{
    scope::{DataMount, stays_with_all},
    unnamed,
};
use crate::{
    files::TaskContext,
    replica_record::{find_record, former_template},
    stored::Rules,
};

/// Whether `source` is the path of a bind mount, and not the name of a volume.
pub fn is_bind(source: &str) -> bool {
    source.starts_with('/')
}

/// Whether `mount` counts as data under the service's policy.
pub(crate) fn holds_data(intent: &Intent, spec: &ServiceSpec, mount: &Mount) -> bool {
    let storage = Storage::of(mount);
    match mount.kind {
        MountKind::Volume | MountKind::Tmpfs => storage.is_data(),
        MountKind::Bind if mount.read_only => false,
        MountKind::Bind if stays_with_all(intent, spec) => {
            storage.is_data() || (storage == Storage::Socket && !Rules::of(intent).ignores_bound_sockets)
        }
        // Until the upgrade is finished, `stay` does not ask whether a bind is on shared storage, so only a service's
        // own counts.
        MountKind::Bind => spec.volumes == Some(VolumePolicy::Stay),
    }
}

/// Whether the tasks of `spec` have any mount that counts as data.
pub fn has_data_mounts(intent: &Intent, service: &Name, spec: &ServiceSpec) -> bool {
    spec.run().mounts.iter().any(|mount| holds_data(intent, spec, mount)) || unnamed::has_unnamed(intent, service, spec)
}

/// Whether the register follows the service's slots. Those of a global service never change their node.
pub fn is_tracked(intent: &Intent, service: &Name, spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Replicated && spec.replicas <= MAX_SLOTS && has_data_mounts(intent, service, spec)
}

/// Returns the data mounts of a slot, the writable ones first.
pub fn slot_mounts(intent: &Intent, service: &Name, spec: &ServiceSpec, slot: u32) -> Vec<DataMount> {
    let mut mounts = Vec::new();
    for mount in spec.run().mounts.iter().filter(|mount| holds_data(intent, spec, mount)) {
        let Some(source) = resolve_source(intent, service, spec, slot, &mount.source) else {
            continue;
        };
        mounts.push(DataMount {
            source,
            writes: !mount.read_only,
        });
    }

    mounts.extend(unnamed::mounted(intent, service, spec, slot).map(|(_target, mount)| mount));
    mounts.sort_by_key(|mount| !mount.writes);
    mounts
}

/// Fills in the template of a mount's source, such as `data-{{.Task.Slot}}`.
///
/// Returns `None` if the name depends on the node or on the run of the task: it then holds no data of the slot.
fn resolve_source(intent: &Intent, service: &Name, spec: &ServiceSpec, slot: u32, template: &str) -> Option<String> {
    if !template.contains("{{") {
        return Some(template.to_owned());
    }

    let task = TaskContext {
        intent,
        service,
        spec,
        slot,
        node: NodeId(0),
        run: None,
    };
    let source = task.fill(template);
    let mut actions = template.split("{{").skip(1).filter_map(|rest| rest.split("}}").next());
    let names_node = match Rules::of(intent).finds_node_only_in_actions {
        true => actions.any(|action| action.contains(".Node")),
        false => template.contains(".Node"),
    };
    if names_node || source.contains("{{") {
        return None;
    }

    // Another node id reveals any indirect dependence on the node.
    let on_other_node = TaskContext {
        node: NodeId(u64::MAX),
        ..task
    };
    (source == on_other_node.fill(template)).then_some(source)
}

/// Returns a slot's data mounts in the newest specification, and those that it still has while an update is pending.
pub(super) fn old_and_new_mounts(
    intent: &Intent,
    name: &Name,
    service: &model::intent::Service,
    slot: u32,
) -> Vec<DataMount> {
    let mut mounts = slot_mounts(intent, name, &service.spec, slot);
    for old in slot_mounts(intent, name, service.template(slot).0, slot) {
        if mounts.iter().all(|new| new.source != old.source) {
            mounts.push(old);
        }
    }
    mounts
}

/// Whether a slot mounts `source` now, will after an update, or goes on with it while that update is held.
pub fn needs_source(intent: &Intent, name: &Name, service: &model::intent::Service, slot: u32, source: &str) -> bool {
    let former = find_record(intent, name, slot).and_then(|record| former_template(service, record));
    let mut mounts = old_and_new_mounts(intent, name, service, slot);
    mounts.extend(
        former
            .into_iter()
            .flat_map(|(spec, _)| slot_mounts(intent, name, spec, slot)),
    );
    mounts.iter().any(|mount| mount.source == source)
}

/// Looks up the copy of `volume` on `node`.
pub fn find_copy<'a>(intent: &'a Intent, volume: &str, node: NodeId) -> Option<&'a VolumeCopy> {
    intent.register().volumes.get(volume)?.copies.get(&node)
}

/// Returns all copies of `volume`, each with its node.
pub(super) fn copies<'a>(intent: &'a Intent, volume: &str) -> impl Iterator<Item = (NodeId, &'a VolumeCopy)> + use<'a> {
    let record = intent.register().volumes.get(volume);
    record
        .into_iter()
        .flat_map(|record| &record.copies)
        .map(|(node, copy)| (*node, copy))
}

/// Whether `users` contains this slot of `service`.
pub fn contains_slot(users: &Users, service: &Name, slot: u32) -> bool {
    users.get(service).is_some_and(|slots| slots.contains(&slot))
}

/// Returns the host name of a copy's node, or its last one if the node was removed.
pub fn hostname<'a>(intent: &'a Intent, node: NodeId, copy: &'a VolumeCopy) -> &'a str {
    intent.nodes.get(&node).map_or(&copy.hostname, |node| &node.hostname)
}

/// Whether a move that has not failed reads or writes this copy.
pub(super) fn is_moving(intent: &Intent, volume: &str, node: NodeId) -> bool {
    let mut active = intent
        .register()
        .moves
        .values()
        .filter(|transfer| transfer.failure.is_none());
    active.any(|transfer| (transfer.from == node || transfer.to == node) && transfer.volumes.contains(volume))
}
