//! Lets replicas go on without their files, for `netctl volume release` and `netctl volume rm`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use model::{Intent, Name, NodeId, handover::departed_siblings, intent::Availability, replica_files::FilesState};

use super::key_of;
use crate::{
    replica_record::rival_of,
    state::{CommandRefusal, State, listed},
    volumes::{
        contains_slot, find_copy, is_bind,
        replica_files::{Entry, all_entries, entries_of, stack_entries},
    },
};

/// How many commands the refusal of an ambiguous release offers.
const MAX_CHOICES: usize = 10;

/// What some files are to their replica, in the order of the harm that their release can do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FilesRole {
    /// The replica has gone on without them.
    Left,
    /// They are its latest files, but its service was removed or has dropped their mount.
    Dropped,
    InUse,
}

impl FilesRole {
    fn of(intent: &Intent, entry: &Entry<'_>) -> FilesRole {
        if entry.files.state == FilesState::Left && !entry.is_mounted(intent) {
            FilesRole::Left
        } else if entry.is_given_up(intent) {
            FilesRole::Dropped
        } else {
            FilesRole::InUse
        }
    }
}

impl State {
    /// Releases the files that `service` has had at `target`, on `node` and in `source` if those are given.
    ///
    /// Refuses with the choices if that could mean different files.
    pub(in crate::state) fn release_files(
        &mut self,
        index: u64,
        service: &Name,
        target: &str,
        node: Option<NodeId>,
        source: Option<&str>,
    ) -> Result<(), CommandRefusal> {
        let intent = self.intent();
        let of_service = Vec::from_iter(all_entries(&intent).filter(|entry| entry.replica.service == *service));
        let mut released = of_service.clone();
        released.retain(|entry| entry.files.target == target && node.is_none_or(|node| node == entry.files.node));
        match source {
            Some(source) => {
                released.retain(|entry| entry.files.source == source);
                // An update may lead the replica to another subpath of the same volume.
                let subpaths = BTreeSet::from_iter(released.iter().map(|entry| &entry.files.subpath));
                if subpaths.len() > 1 {
                    released.retain(|entry| !is_new_source_of_update(&intent, entry));
                }
            }
            None => released.retain(|entry| !is_new_source_of_update(&intent, entry)),
        }
        if released.is_empty() {
            return Err(nothing_to_release(&intent, service, target, &of_service));
        }

        if is_ambiguous(&intent, &released) {
            return Err(ask_which_files(&intent, service, target, &released));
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
                if has_given_up(&intent, &sharer) {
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

        if holds_update(intent, &entry) {
            self.end_hold(index, entry);
        } else {
            self.remove_files(index, entry);
        }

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

    /// Releases files for which a replica's update waits. With the last ones, the replica may follow its new volume: it
    /// has stayed if another service or a job has made that volume on another node.
    fn end_hold(&mut self, index: u64, entry: Entry<'_>) {
        // Placement needs all released entries, to know at which paths the replica has new sources.
        self.set_files_state(index, entry, FilesState::Released);
        let intent = self.intent();
        let Some(replica) = intent.fields.cluster.replica_files.get(&key_of(entry)) else {
            return;
        };
        if entries_of(replica).any(|other| holds_update(&intent, &other)) {
            return;
        }

        self.place_freed_replicas(index, &replica.service, &[replica]);
        for released in entries_of(replica) {
            if released.files.state == FilesState::Released && !released.is_specified(&intent) {
                self.remove_files(index, released);
            }
        }
    }

    /// Protects the files of a running service again, once the successors for which they were released have `started`.
    ///
    /// Otherwise that release would also let the service's own next update start empty.
    pub(super) fn end_releases_for_successor(&mut self, index: u64, started: Entry<'_>) {
        let intent = self.intent();
        let stack = stack_entries(&intent, &started.replica.stack, &started.replica.service);
        for released in &stack {
            if released.files.state != FilesState::Released || !is_successor(&intent, &started, released) {
                continue;
            }

            let is_still_needed = stack
                .iter()
                .any(|other| other.files.state == FilesState::Placed && is_successor(&intent, other, released));
            if !is_still_needed {
                self.reset_files(index, &intent, *released);
            }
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

/// Whether an update has dropped these files, and the replica has not started on its new ones. A rival holds it anyway.
fn holds_update(intent: &Intent, entry: &Entry<'_>) -> bool {
    entry.files.state == FilesState::Current
        && !entry.is_specified(intent)
        && rival_of(entry.replica).is_none()
        && entries_of(entry.replica).any(|new| new.files.state == FilesState::Placed && new.is_specified(intent))
}

/// Whether `entry` takes the place of `earlier`, whose service still exists but is not of the same stack file.
fn is_successor(intent: &Intent, entry: &Entry<'_>, earlier: &Entry<'_>) -> bool {
    let Some((service, owner)) = entry.service(intent).zip(earlier.service(intent)) else {
        return false;
    };

    let path = Path::new(&entry.files.target);
    let earlier_path = Path::new(&earlier.files.target);
    earlier.fits_slot(&service.spec, entry.replica.slot)
        && (path.starts_with(earlier_path) || earlier_path.starts_with(path))
        && entry.location() != earlier.location()
        && entry.is_mounted(intent)
        && (departed_siblings(&service.spec).contains(&earlier.replica.service)
            || departed_siblings(&owner.spec).contains(&entry.replica.service))
}

/// Whether a service that shares released files has no further use for them.
fn has_given_up(intent: &Intent, entry: &Entry<'_>) -> bool {
    match FilesRole::of(intent, entry) {
        // The register keeps track of another node's copy of a volume that is still mounted.
        FilesRole::Left => is_bind(&entry.files.source) || !entry.is_specified(intent),
        // The release may let this replica start, and does not cover what it then writes.
        FilesRole::Dropped if entry.files.state == FilesState::Placed => !entry.is_mounted(intent),
        FilesRole::Dropped => true,
        FilesRole::InUse => false,
    }
}

/// Whether an update gives the replica this source in place of its files, and the replica has not started on it.
fn is_new_source_of_update(intent: &Intent, entry: &Entry<'_>) -> bool {
    let Entry { replica, files } = entry;
    let replaces_files = replica
        .files
        .iter()
        .any(|other| other.state == FilesState::Current && other.target == files.target);
    files.state == FilesState::Placed && replaces_files && entry.is_mounted(intent)
}

/// Whether the user may mean only some of these entries.
///
/// One directory is never ambiguous. Nor is one for each replica, if all of them have the same role.
fn is_ambiguous(intent: &Intent, entries: &[Entry<'_>]) -> bool {
    let directories = BTreeSet::from_iter(entries.iter().map(Entry::location));
    let slots = BTreeSet::from_iter(entries.iter().map(|entry| entry.replica.slot));
    let roles = BTreeSet::from_iter(entries.iter().map(|entry| FilesRole::of(intent, entry)));
    directories.len() > 1 && (slots.len() < entries.len() || roles.len() > 1)
}

/// Builds the refusal that offers one command for each directory, the most harmful one last.
fn ask_which_files(intent: &Intent, service: &Name, target: &str, entries: &[Entry<'_>]) -> CommandRefusal {
    // Files that one replica has left may be the data of another.
    let mut roles = BTreeMap::new();
    for entry in entries {
        let role = roles.entry(entry.release_command(intent)).or_insert(FilesRole::Left);
        *role = FilesRole::of(intent, entry).max(*role);
    }
    let choices = BTreeSet::from_iter(roles.into_iter().map(|(command, role)| (role, command)));

    // `netctl status` has the commands for files that were left behind, so those are omitted first.
    let omitted = choices.len().saturating_sub(MAX_CHOICES);
    let mut hints = Vec::new();
    if omitted > 0 {
        hints.push(format!(
            "{omitted} choices are not shown; for the files that were left behind: netctl status"
        ));
    }
    for (role, command) in choices.into_iter().skip(omitted) {
        let condition = match role {
            FilesRole::Left => "for files that it has left behind",
            FilesRole::Dropped => "only if its latest files are not needed",
            FilesRole::InUse => "only if it may start without the files that it mounts now",
        };
        hints.push(format!("{condition}: {command}"));
    }

    CommandRefusal::invalid(
        format!(
            "{service} has had different files at {target:.200}, so none were released; name their node and source"
        ),
        hints.join("\n"),
    )
}

fn nothing_to_release(intent: &Intent, service: &Name, target: &str, of_service: &[Entry<'_>]) -> CommandRefusal {
    let places = of_service.iter().map(|entry| {
        format!(
            "{} in {} on {}",
            entry.files.target,
            entry.files.source,
            entry.hostname(intent)
        )
    });
    let places = listed(BTreeSet::from_iter(places).into_iter().collect());
    CommandRefusal::not_found(
        format!("netd has no record of those files of {service} at {target:.200}; its recorded paths: {places}"),
        "netctl status",
    )
}
