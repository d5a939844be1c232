//! Sends a slot to the existing volume that an update gives it in place of its files, as when two services swap theirs.
//!
//! On its old node, the slot would get an empty volume of that name.
//! They cover no binds: no search tells whether the old node has files at that path too.

use std::collections::BTreeSet;

use model::{
    NodeId, data_rules::DataRules, directory_origin::Kinship, intent::Service, register::CopyState,
    replica_files::FilesState, spec::Mode,
};

use super::{
    DataLocation, Seeder, Slot,
    recorded::{has_user_with_number, nodes_of_other_stacks},
    waits::Wait,
};
use crate::placement::nodes_within_constraints;
use crate::volumes::{
    describe_directory_writer,
    mounts::{copies, find_copy, is_bind},
    replica_files::{Entry, OtherUsers, Replica, mounts_by_spec, stack_of, task_mounts},
    scope::stays,
};

impl<'a> Seeder<'a> {
    /// Keeps a slot with its former files while a rival has its new ones, so that its old task can go on.
    pub(super) fn stay_while_contested(&self, slot: &Slot) -> Option<Result<NodeId, Wait<'a>>> {
        let replica = Replica::with_mount_change(self.intent, self.name, slot.number)?;
        replica
            .find_rival(&mut OtherUsers::default())
            .map(|_| self.go_to(&replica.home))
    }

    /// Returns the node of the slot's new volume, or the reason why it waits. Returns `None` if it has no new volume on
    /// another node, or keeps some of its files.
    pub(super) fn follow_new_volume(&self, slot: &'a Slot) -> Option<Result<NodeId, Wait<'a>>> {
        let (specified, dropped): (Vec<_>, Vec<_>) = self
            .latest_entries(slot)
            .filter(|entry| entry.files.state != FilesState::Orphaned && !entry.files.is_global)
            .partition(|entry| entry.is_specified(self.intent));
        let former = dropped
            .iter()
            .min_by_key(|entry| entry.files.state == FilesState::Placed)?;
        let old_node = former.files.node;

        // An entry on the old node means that the slot's new task may be running there already.
        if specified
            .iter()
            .any(|entry| entry.files.node == old_node || entry.files.state != FilesState::Placed)
        {
            return None;
        }

        let volumes = self.replacing_volumes(slot, &dropped, old_node);
        if volumes.iter().any(|volume| self.is_available_on(volume, old_node)) {
            return None;
        }

        // Until the leader sees the slot start, its former files would draw it back.
        let sent_to = specified
            .iter()
            .filter(|entry| find_copy(self.intent, &entry.files.source, entry.files.node).is_some())
            .rfind(|entry| volumes.contains(&entry.files.source.as_str()) && self.is_allowed_on(entry.files.node));
        if let Some(entry) = sent_to {
            return stays(self.intent, &self.service.spec).then(|| self.go_to(entry));
        }

        let mut candidates = Vec::from_iter(volumes.iter().flat_map(|volume| self.free_copies(slot, volume)));
        // The old task would stop for the move, and the new one would then wait. That ends once all files are released.
        let may_be_held = dropped.iter().any(Entry::is_protected);
        if may_be_held && DataRules::of(self.intent, &self.service.spec) == DataRules::Stay {
            candidates.retain(|location| self.would_start_on(slot, location.node, &dropped));
        }
        (!candidates.is_empty()).then(|| self.adopt_first(slot, &candidates))
    }

    /// Whether the slot's new task would start on `node`, since that has a substitute for each of its `dropped` files.
    fn would_start_on(&self, slot: &'a Slot, node: NodeId, dropped: &[Entry<'a>]) -> bool {
        let mounts = task_mounts(self.intent, self.name, self.service, slot.number, node);
        dropped.iter().filter(|former| former.is_protected()).all(|former| {
            let mount = mounts
                .iter()
                .find(|mount| mount.writes && mount.target == former.files.target);
            let location = mount.and_then(|mount| {
                self.copies_of(slot)
                    .find(|location| location.node == node && location.volume == mount.source)
            });
            match location {
                Some(location) => self.is_substitute(&location, former),
                None => self.goes_to_another_service(former),
            }
        })
    }

    /// Whether the files in a copy can take the place of `former`.
    ///
    /// The copy's node decides that by the same writers, in [`model::data_rules::check_files`].
    fn is_substitute(&self, location: &DataLocation<'a>, former: &Entry<'a>) -> bool {
        let Some(writers) = &location.copy.writers else {
            return true;
        };

        let target = &former.files.target;
        let ours = describe_directory_writer(self.name, &self.service.spec, target);
        let is_handed_over = self
            .recorded
            .entries_at(location)
            .any(|entry| entry.files.target == *target && entry.is_given_up(self.intent));
        match Kinship::between(&ours, writers) {
            Kinship::OwnOrTwin => true,
            Kinship::SameProgram if is_handed_over => true,
            // In a swap, the slot's own files get a new writer. It then follows any service that had the copy at that path.
            Kinship::SameProgram | Kinship::SamePath => self.goes_to_another_service(former),
            Kinship::Unrelated => false,
        }
    }

    /// Whether another service of the stack is to get the files of `entry` at their path, which lifts rule 2.
    ///
    /// One that has shared them all along does not count, nor does one that cannot run on their node.
    fn goes_to_another_service(&self, entry: &Entry<'a>) -> bool {
        let Entry { replica, files } = entry;
        let services = self.intent.services.iter();
        let mut siblings =
            services.filter(|(name, other)| *name != self.name && stack_of(&other.spec) == replica.stack);
        siblings.any(|(name, Service { spec, .. })| {
            let mounts = mounts_by_spec(self.intent, name, spec, replica.slot, files.node);
            let mut sharers = self.recorded.entries_in(entry.location());
            mounts.iter().any(|mount| mount.writes && mount.leads_to(files))
                && !sharers.any(|other| other.replica.service == *name && other.has_shared_with(entry))
                && (spec.mode == Mode::Global || spec.replicas > 0)
                && nodes_within_constraints(self.intent, name, spec).contains(&files.node)
        })
    }

    /// Whether a pending update drops all files of the slot on `node`, and puts `volume` in the place of some.
    /// No task then needs both, so they may lie on different nodes.
    pub(super) fn will_follow(&self, slot: &Slot, volume: &str, node: NodeId) -> bool {
        let new_mounts = mounts_by_spec(self.intent, self.name, &self.service.spec, slot.number, node);
        let keeps_files = new_mounts.iter().any(|mount| {
            find_copy(self.intent, &mount.source, node).is_some()
                || self.latest_entries(slot).any(|entry| mount.leads_to(entry.files))
        });

        let mut replacing = new_mounts.iter().filter(|mount| mount.writes && mount.source == volume);
        !keeps_files
            && replacing.any(|mount| {
                self.latest_entries(slot)
                    .any(|entry| entry.files.target == mount.target)
            })
    }

    /// Returns the volumes that the slot now writes to at the paths of its `dropped` files.
    fn replacing_volumes(&self, slot: &'a Slot, dropped: &[Entry<'_>], node: NodeId) -> Vec<&'a str> {
        let mut replacing = task_mounts(self.intent, self.name, self.service, slot.number, node);
        replacing.retain(|mount| mount.writes && dropped.iter().any(|entry| entry.files.target == mount.target));

        let sources = slot.mounts.iter().map(|mount| mount.source.as_str());
        sources
            .filter(|source| !is_bind(source) && replacing.iter().any(|mount| mount.source == *source))
            .collect()
    }

    /// Whether `node` has a usable copy of `volume`, or the volume is tied to no node.
    fn is_available_on(&self, volume: &str, node: NodeId) -> bool {
        copies(self.intent, volume).any(|(holder, copy)| {
            let is_usable = matches!(copy.state, CopyState::Current | CopyState::Unconfirmed);
            copy.state == CopyState::Unbound || (holder == node && is_usable)
        })
    }

    /// Returns the copies of `volume` that no other slot of the service needs, the best one first.
    fn free_copies(&self, slot: &Slot, volume: &'a str) -> Vec<DataLocation<'a>> {
        let mut free =
            Vec::from_iter(copies(self.intent, volume).map(|(node, copy)| DataLocation { node, volume, copy }));
        free.retain(|location| {
            location.copy.state == CopyState::Current
                && !location.copy.users.contains_key(self.name)
                && !self.taken.contains(&(volume, location.node))
                && self.is_allowed_on(location.node)
        });
        if free.is_empty() {
            return free;
        }

        let shunned = nodes_of_other_stacks(self.intent, self.name, &self.service.spec);
        free.retain(|location| !shunned.contains(&location.node));
        if self.slots_sharing(slot, volume) > 1 {
            self.drop_copies_of_other_slots(slot, volume, &mut free);
        }

        free.sort_by_key(|location| {
            (
                !has_user_with_number(location, slot),
                !self.is_in_use(location.copy),
                location.copy.users.is_empty(),
            )
        });
        free
    }

    /// Whether `number` is that of another slot, and one that scaling does not remove.
    pub(super) fn is_other_slot(&self, slot: &Slot, number: u32) -> bool {
        number != slot.number && number <= self.service.spec.replicas
    }

    /// Each other slot gets the copy on its own node, or else the one whose user has its number.
    fn drop_copies_of_other_slots(&self, slot: &Slot, volume: &str, locations: &mut Vec<DataLocation<'a>>) {
        let placed = self
            .before
            .iter()
            .flat_map(|(node, slots)| slots.iter().map(|number| (number, *node)));
        let (served_slots, occupied_nodes): (BTreeSet<_>, BTreeSet<_>) = placed
            .chain(self.recorded.nodes_of_slots())
            .filter(|(number, node)| {
                self.is_other_slot(slot, *number) && find_copy(self.intent, volume, *node).is_some()
            })
            .unzip();

        locations.retain(|location| {
            let mut numbers = location.copy.users.values().flatten();
            let is_reserved = numbers.any(|number| self.is_other_slot(slot, *number) && !served_slots.contains(number));
            !occupied_nodes.contains(&location.node) && (has_user_with_number(location, slot) || !is_reserved)
        });
    }
}
