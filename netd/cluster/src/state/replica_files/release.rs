//! Lets replicas go on without their files, for `netctl volume release` and `netctl volume rm`.

use std::collections::BTreeSet;

use model::{Intent, Name, NodeId, intent::Availability, replica_files::FilesState};

use crate::{
    state::{CommandRefusal, State, listed},
    volumes::{
        contains_slot, find_copy,
        replica_files::{Entry, all_entries, is_earlier, is_superseded, stack_entries},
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
            released.retain(|entry| is_superseded(&intent, entry));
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
