//! Keeps a renamed service from starting empty when something else comes to the files of its removed predecessor.

use model::{
    Intent, Name, NodeId, ServiceSpec, handover,
    intent::Service,
    replica_files::{Expectation, FilesState},
    task_data::mount_at,
};

use super::{Entry, all_entries, expected_files, program_name, service_entries, stack_of};
use crate::volumes::find_copy;

/// Notes in `spec` which services wait for the files that a removed service called `name` has left.
///
/// Call it for a creation that does not come from a whole stack file. Only such a file can say that the two services
/// belong side by side, and its deployment takes the note back.
pub fn note_waiting_successors(intent: &Intent, name: &Name, spec: &mut ServiceSpec) {
    if let Some(stored) = intent.services.get(name) {
        // The log accepts a repeated creation only if it equals the stored service.
        if !spec.annotations.contains_key(handover::ANNOTATION) && handover::is_confirmation(&stored.spec, spec) {
            spec.annotations.clone_from(&stored.spec.annotations);
        }
        return;
    }

    for entry in service_entries(intent, stack_of(spec), name) {
        for successor in waiting_successors(intent, &entry) {
            // A sibling with its own files at that path succeeds nobody, even if it has fewer replicas.
            let own_entries = service_entries(intent, &entry.replica.stack, successor);
            if !own_entries.iter().any(|own| own.has_run_at(&entry.files.target)) {
                handover::mark_departed(spec, successor);
            }
        }
    }
}

/// Returns the services that must not start empty because of `entry`, if its own service was removed.
pub(crate) fn waiting_successors<'a>(intent: &'a Intent, entry: &Entry<'_>) -> Vec<&'a Name> {
    let Entry { replica, files } = entry;
    if files.state != FilesState::Orphaned || replica.stack.is_empty() {
        return Vec::new();
    }

    let successors = intent.services.iter().filter(|(name, service)| {
        let is_sibling = **name != replica.service && stack_of(&service.spec) == replica.stack;
        is_sibling && writes_at_path_of(&service.spec, entry) && inherits_files(intent, name, service, entry)
    });
    successors.map(|(name, _)| name).collect()
}

/// Returns the replicas that go on elsewhere with a `volume` which a removed service of their stack has had on `node`.
///
/// That happens under `move` if a service is renamed while its node is down. Returns none if several nodes qualify.
pub(crate) fn successors_on_other_copy<'a>(intent: &'a Intent, volume: &str, node: NodeId) -> Vec<Entry<'a>> {
    let (here, mut elsewhere): (Vec<_>, Vec<_>) = all_entries(intent)
        .filter(|entry| entry.files.source == volume && !entry.files.is_global)
        // Without a stack, nothing says that two services belong together.
        .filter(|entry| !entry.replica.stack.is_empty())
        .partition(|entry| entry.files.node == node);

    elsewhere.retain(|entry| {
        let is_removed = !intent.services.contains_key(&entry.replica.service);
        let has_copy = (entry.files.state == FilesState::Orphaned && is_removed)
            || (entry.is_protected() && entry.is_specified(intent));
        has_copy
            && here.iter().any(|former| {
                // The service may have gone on with the other copy before it was renamed.
                let was_left = former.files.state == FilesState::Left
                    && !intent.services.contains_key(&former.replica.service)
                    && find_copy(intent, volume, entry.files.node)
                        .is_some_and(|copy| copy.users.contains_key(&former.replica.service));
                (former.files.state == FilesState::Orphaned || was_left)
                    && former.replica.stack == entry.replica.stack
                    && former.replica.slot == entry.replica.slot
                    && former.files.target == entry.files.target
            })
    });

    // After several renames, the service that exists matters.
    if elsewhere.iter().any(|entry| entry.service(intent).is_some()) {
        elsewhere.retain(|entry| entry.service(intent).is_some());
    }

    let are_on_one_node = elsewhere
        .windows(2)
        .all(|pair| pair[0].files.node == pair[1].files.node);
    if are_on_one_node { elsewhere } else { Vec::new() }
}

fn writes_at_path_of(spec: &ServiceSpec, entry: &Entry<'_>) -> bool {
    let mounts = &spec.run().mounts;
    let target = &entry.files.target;
    match mount_at(mounts, target) {
        Some(mount) => !mount.read_only,
        None if entry.files.kept_for.as_deref() == Some(program_name(spec)) => true,
        None => mounts
            .iter()
            .any(|mount| !mount.read_only && handover::is_nested(&mount.target, target)),
    }
}

fn inherits_files(intent: &Intent, name: &Name, service: &Service, entry: &Entry<'_>) -> bool {
    let placed = intent.placements.get(name).into_iter().flatten();
    let mut tasks = placed.flat_map(|(node, slots)| slots.iter().map(|slot| (slot, *node)));
    // A service without that replica would wait as soon as it is scaled up.
    let (slot, node) = tasks
        .find(|(slot, _)| entry.fits_slot(&service.spec, *slot))
        .unwrap_or((entry.replica.slot, entry.files.node));

    expected_files(intent, name, service, slot, node)
        .iter()
        .any(|expected| {
            expected.kind == Expectation::Inherited && (expected.node, expected.source.as_str()) == entry.location()
        })
}
