//! Chooses the copy of a volume that is meant for a new slot, if the services of its stack have several.
//!
//! A sidecar that names the volume of a database gets a copy of its own if it runs on another node. That copy has the
//! right name and a user, but not the data.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId, ServiceSpec, data_rules::DataRules, data_sharing::Program, handover, register::CopyState,
    replica_files::FilesState, spec::MountKind, storage::Storage,
};

use super::{DataLocation, Seeder, Slot};
use crate::volumes::{
    mounts::{contains_slot, is_bind},
    replica_files::{Entry, mounts_by_spec, stack_of},
    scope::templates,
};

/// Returns the nodes of the other programs in the stack that name a volume of this service, if that has one replica.
///
/// Services that are created together have no copy to adopt yet. On different nodes, each would get its own.
pub(super) fn nodes_of_sharers(intent: &Intent, name: &Name, spec: &ServiceSpec) -> BTreeSet<NodeId> {
    fn local_volumes(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
        let mounts = spec.run().mounts.iter();
        let local = mounts.filter(|mount| mount.kind == MountKind::Volume && Storage::of(mount) == Storage::Node);
        local.map(|mount| &mount.source).filter(|source| !source.contains("{{"))
    }

    let stack = stack_of(spec);
    let volumes = BTreeSet::from_iter(local_volumes(spec));
    if stack.is_empty()
        || volumes.is_empty()
        || spec.replicas != 1
        || !DataRules::is_stay_in_finished_cluster(intent, spec)
    {
        return BTreeSet::new();
    }

    let sharers = intent.services.iter().filter(|(other, service)| {
        *other != name
            && stack_of(&service.spec) == stack
            && local_volumes(&service.spec).any(|volume| volumes.contains(volume))
            && !Program::of(&service.spec).is_same_server(&Program::of(spec))
    });
    let placements = sharers.filter_map(|(other, _)| intent.placements.get(other));
    placements.flat_map(|placed| placed.keys().copied()).collect()
}

impl<'a> Seeder<'a> {
    /// Narrows the `adoptable` copies of each volume to those that were prepared for the slot or are handed over to it.
    /// Where there are none, it drops the outdated ones.
    pub(super) fn prefer_intended_copies(&self, slot: &Slot, adoptable: &mut Vec<DataLocation<'a>>) {
        let volumes = BTreeSet::from_iter(adoptable.iter().map(|location| location.volume));
        for volume in volumes {
            let intended = self.find_intended_nodes(slot, volume, adoptable);
            adoptable.retain(|location| {
                if location.volume != volume {
                    true
                } else if intended.is_empty() {
                    !self.is_superseded(slot, location) && !self.is_being_given_up(slot, location)
                } else {
                    intended.contains(&location.node)
                }
            });
        }
    }

    fn find_intended_nodes(&self, slot: &Slot, volume: &'a str, adoptable: &[DataLocation<'a>]) -> BTreeSet<NodeId> {
        let handed_over = self.list_handed_over(slot, volume);
        if !handed_over.is_empty() {
            return handed_over.iter().map(|entry| entry.files.node).collect();
        }

        // An unused copy may also be a stale one, so a new worker still joins its web server.
        let joins_sibling = self.recorded.entries_for_slot(slot.number, volume).any(|entry| {
            entry.files.state == FilesState::Current
                && self.would_continue(slot, entry)
                && self.has_run_our_program(entry)
        });
        let mut copies = Vec::from_iter(adoptable.iter().filter(|location| location.volume == volume));
        if joins_sibling || copies.len() < 2 {
            return BTreeSet::new();
        }
        copies.retain(|location| self.is_filled_by_hand(location) && self.has_former_files_on(slot, location));
        copies.iter().map(|location| location.node).collect()
    }

    /// Whether a copy has files, although no task has used it.
    fn is_filled_by_hand(&self, location: &DataLocation<'a>) -> bool {
        let copy = location.copy;
        let is_unused =
            copy.users.is_empty() && copy.left_by.is_empty() && self.recorded.entries_at(location).next().is_none();
        is_unused && copy.state == CopyState::Current && copy.writers.is_none() && !is_bind(location.volume)
    }

    /// Whether the slot or a predecessor has had other files on the node of `location`, which that copy would replace.
    fn has_former_files_on(&self, slot: &Slot, location: &DataLocation<'a>) -> bool {
        let spec = &self.service.spec;
        let node = location.node;
        let mounts = mounts_by_spec(self.intent, self.name, spec, slot.number, node);
        let Some(mount) = mounts
            .iter()
            .find(|mount| mount.writes && mount.source == location.volume)
        else {
            return false;
        };

        let is_recorded = self.recorded.entries_on(node).any(|entry| {
            entry.files.target == mount.target
                && entry.fits_slot(spec, slot.number)
                && (entry.replica.service == *self.name || entry.is_of_predecessor(self.intent, self.name, spec))
        });
        is_recorded || self.is_registered_on(slot, node)
    }

    /// Whether any copy on `node` lists the slot as a user. Unlike the record, that outlasts a release.
    fn is_registered_on(&self, slot: &Slot, node: NodeId) -> bool {
        let records = self.intent.register().volumes.values();
        records
            .filter_map(|record| record.copies.get(&node))
            .any(|copy| contains_slot(&copy.users, self.name, slot.number))
    }

    /// Returns the copies of `source` that siblings are giving up to the slot, or else the one that a sibling has left last.
    pub(super) fn list_handed_over(&self, slot: &Slot, source: &'a str) -> Vec<&Entry<'a>> {
        let entries = Vec::from_iter(self.recorded.entries_for_slot(slot.number, source));
        let mut given_up = entries.clone();
        given_up.retain(|entry| {
            // A renamed service may have its predecessor's files at another path.
            let is_left_by_predecessor = entry.files.state == FilesState::Left
                && entry.is_of_predecessor(self.intent, self.name, &self.service.spec);
            !entry.files.is_global
                && (self.would_continue(slot, entry)
                    || (is_left_by_predecessor
                        && self.has_run_our_program(entry)
                        && self.is_allowed_on(entry.files.node)))
                && self.is_given_up_by_sibling(entry)
                && entries.iter().all(|other| !self.is_better_copy(slot, other, entry))
        });

        // A predecessor may be a sidecar that Docker's client has yet to write, so its copy rules out no other.
        let has_current_copy = given_up.iter().any(|entry| {
            entry.files.state == FilesState::Current
                && !entry.is_of_predecessor(self.intent, self.name, &self.service.spec)
        });
        given_up.retain(|entry| match entry.files.state {
            FilesState::Current => true,
            FilesState::Left => {
                let mut others = entries.iter().filter(|other| other.files.node != entry.files.node);
                !has_current_copy && others.all(|other| self.outranks(entry, other))
            }
            _ => false,
        });
        given_up
    }

    /// Whether a copy that a sibling has `left` comes before `other`, which is then older or a sidecar's.
    fn outranks(&self, left: &Entry<'_>, other: &Entry<'_>) -> bool {
        let is_of_sidecar =
            other.service(self.intent).is_some() && !self.has_run_our_program(other) && self.has_run_our_program(left);
        is_of_sidecar || other.files.revision < left.files.revision
    }

    /// Whether all users of a copy are giving it up, while another node has a better one for the slot.
    fn is_being_given_up(&self, slot: &Slot, location: &DataLocation<'a>) -> bool {
        let mut users = self
            .recorded
            .entries_at(location)
            .filter(|entry| entry.files.state == FilesState::Current)
            .peekable();
        users.peek().is_some()
            && users.all(|user| {
                let mut others = self.recorded.entries_for_slot(slot.number, location.volume);
                user.is_given_up(self.intent) && others.any(|other| self.is_better_copy(slot, other, user))
            })
    }

    /// Whether `other` is a copy that stays in use on another node, and more likely meant for the slot than `given_up`.
    ///
    /// A new worker must join the copy that is in use. The old database of a major upgrade must not join a sidecar's.
    fn is_better_copy(&self, slot: &Slot, other: &Entry<'_>, given_up: &Entry<'_>) -> bool {
        // The user must choose between a predecessor's copy and one that is being handed over.
        let needs_choice = given_up.files.state == FilesState::Current
            && other.is_of_predecessor(self.intent, self.name, &self.service.spec);
        let stays_in_use = !needs_choice
            && other.files.node != given_up.files.node
            && other.files.state == FilesState::Current
            && self.would_continue(slot, other)
            && !other.is_given_up(self.intent);
        stays_in_use && (self.has_run_our_program(other) || !self.has_run_our_program(given_up))
    }

    /// Whether another service's newest specification lacks these files, or the deployment under way takes them from it.
    fn is_given_up_by_sibling(&self, entry: &Entry<'_>) -> bool {
        let Entry { replica, files } = entry;
        let Some(sibling) = entry.service(self.intent).filter(|_| replica.service != *self.name) else {
            return false;
        };

        let is_dropped = mounts_by_spec(self.intent, &replica.service, &sibling.spec, replica.slot, files.node)
            .iter()
            .all(|mount| mount.source != files.source);
        is_dropped
            || handover::read(&self.service.spec)
                .get(&replica.service)
                .is_some_and(|handover| handover.theirs.contains(&files.source))
    }

    /// Whether the service of `entry` has the slot's program, or had it before its latest update.
    pub(super) fn has_run_our_program(&self, entry: &Entry<'_>) -> bool {
        entry.service(self.intent).is_some_and(|service| {
            let mut specs = templates(service).chain(service.previous.as_deref());
            specs.any(|spec| Program::of(spec) == Program::of(&self.service.spec))
        })
    }
}
