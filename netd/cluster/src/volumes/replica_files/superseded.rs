//! Tells the files that a replica is to go on without from those that it still uses. A release takes the former first.

use model::{
    Intent,
    intent::Service,
    replica_files::{Expectation, FilesState},
    task_data::mount_at,
};

use super::{Entry, expected_files, program_name, stack_of, task_mounts};
use crate::volumes::is_bind;

/// Whether a release of earlier files at the entry's path covers the entry.
pub(crate) fn is_superseded(intent: &Intent, entry: &Entry<'_>) -> bool {
    is_earlier(intent, entry) || is_awaited_by_successor(intent, entry)
}

/// Whether the replica has left these files, or its service's newest specification lacks them.
pub(crate) fn is_earlier(intent: &Intent, entry: &Entry<'_>) -> bool {
    if entry.files.state == FilesState::Left {
        // The register names another node's copy of a volume that is still mounted, and with other commands.
        let is_named_by_register = !is_bind(&entry.files.source) && entry.is_specified(intent);
        return !is_named_by_register && !entry.is_mounted(intent);
    }

    // One release must also cover the replicas that a held update has not reached.
    entry.service(intent).is_none_or(|service| {
        let updated = Service {
            rollout: None,
            ..service.clone()
        };
        let mounts = task_mounts(
            intent,
            &entry.replica.service,
            &updated,
            entry.replica.slot,
            entry.files.node,
        );
        !mounts.iter().any(|mount| mount.leads_to(entry.files))
    })
}

/// Whether a service that has taken the place of the entry's service in their stack's file waits for these files.
fn is_awaited_by_successor(intent: &Intent, entry: &Entry<'_>) -> bool {
    let Entry { replica, files } = entry;
    let mut successors = intent.services.iter().filter(|(name, service)| {
        let spec = &service.spec;
        let has_that_path = files.kept_for.as_deref() == Some(program_name(spec))
            || mount_at(&spec.run().mounts, &files.target).is_some_and(|mount| !mount.read_only);
        **name != replica.service && stack_of(spec) == replica.stack && has_that_path
    });

    successors.any(|(name, service)| {
        let placed = intent.placements.get(name).into_iter().flatten();
        placed
            .flat_map(|(node, slots)| {
                slots
                    .iter()
                    .flat_map(|slot| expected_files(intent, name, service, slot, *node))
            })
            .any(|expected| {
                expected.kind == Expectation::Inherited && (expected.node, expected.source.as_str()) == entry.location()
            })
    })
}
