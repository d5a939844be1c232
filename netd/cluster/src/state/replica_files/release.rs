//! Lets replicas go on without their files, for `netctl volume release` and `netctl volume rm`.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId,
    intent::{Availability, Service},
    replica_files::{Expectation, FilesState},
    task_data::mount_at,
};

use crate::{
    state::{CommandRefusal, State, listed},
    volumes::{
        contains_slot, find_copy, is_bind,
        replica_files::{Entry, all_entries, expected_files, program_name, stack_entries, stack_of, task_mounts},
    },
};

impl State {
    /// Releases the files that `service` has had at `target`, on one node or on all.
    pub(in crate::state) fn release_files(
        &mut self,
        index: u64,
        service: &Name,
        target: &str,
        node: Option<NodeId>,
    ) -> Result<(), CommandRefusal> {
        let intent = self.intent();
        let of_service = Vec::from_iter(all_entries(&intent).filter(|entry| entry.replica.service == *service));
        let mut released = of_service.clone();
        released.retain(|entry| entry.files.target == target && node.is_none_or(|node| node == entry.files.node));
        if released.is_empty() {
            return Err(nothing_to_release(&intent, service, target, &of_service));
        }

        // If a wait or a note is about earlier files, those that the service uses now must stay protected.
        if released.iter().any(|entry| is_earlier(&intent, entry)) {
            released.retain(|entry| is_earlier(&intent, entry) || is_awaited_by_successor(&intent, entry));
        }
        for entry in &released {
            self.refuse_while_moving(&entry.files.source)?;
        }

        // The other services of the stack would still wait for the same directories.
        let locations = BTreeSet::from_iter(released.iter().map(Entry::location));
        for stack in BTreeSet::from_iter(released.iter().map(|entry| &entry.replica.stack)) {
            for sharer in stack_entries(&intent, stack, service) {
                if sharer.replica.service == *service || !locations.contains(&sharer.location()) {
                    continue;
                }
                if is_earlier(&intent, &sharer) {
                    self.release_entry(index, &intent, sharer);
                } else {
                    self.reset_files(index, &intent, sharer);
                }
            }
        }
        for entry in released {
            self.release_entry(index, &intent, entry);
        }
        Ok(())
    }

    fn release_entry(&mut self, index: u64, intent: &Intent, entry: Entry<'_>) {
        let Entry { replica, files } = entry;
        if entry.is_mounted(intent) {
            return self.edit_files(index, entry, |files| {
                let only_ends_note = std::mem::take(&mut files.was_replaced);
                if !only_ends_note {
                    files.state = FilesState::Released;
                }
            });
        }
        self.remove_files(index, entry);

        // The register would make the replica, or its successor, wait for that node all the same.
        let is_registered = find_copy(intent, &files.source, files.node)
            .is_some_and(|copy| contains_slot(&copy.users, &replica.service, replica.slot));
        let is_node_usable = intent
            .nodes
            .get(&files.node)
            .is_some_and(|node| !node.down && node.availability == Availability::Active);
        if is_registered && (entry.is_specified(intent) || !is_node_usable) {
            self.remove_copy(index, &files.source, files.node);
        }
    }

    /// Forgets that any replica has had files in the copy of `volume` on `node`.
    pub(in crate::state) fn forget_files(&mut self, index: u64, volume: &str, node: NodeId) {
        let intent = self.intent();
        for entry in all_entries(&intent).filter(|entry| entry.location() == (node, volume)) {
            self.reset_files(index, &intent, entry);
        }
    }

    /// Forgets an entry. A replica that mounts its source is protected again once the leader sees it run.
    fn reset_files(&mut self, index: u64, intent: &Intent, entry: Entry<'_>) {
        if !entry.is_mounted(intent) {
            return self.remove_files(index, entry);
        }
        self.edit_files(index, entry, |files| {
            files.state = FilesState::Placed;
            files.directory = None;
            files.was_replaced = false;
        });
    }
}

/// Whether the replica has left these files, or its service's newest specification lacks them.
fn is_earlier(intent: &Intent, entry: &Entry<'_>) -> bool {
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

fn nothing_to_release(intent: &Intent, service: &Name, target: &str, of_service: &[Entry<'_>]) -> CommandRefusal {
    let places = of_service
        .iter()
        .map(|entry| format!("{} on {}", entry.files.target, entry.hostname(intent)));
    let places = listed(BTreeSet::from_iter(places).into_iter().collect());
    CommandRefusal::not_found(
        format!("netd has no record of those files of {service} at {target:.200}; its recorded paths: {places}"),
        "netctl status",
    )
}
