//! Sends a slot to the existing volume that an update gives it in place of its files, as when two services swap theirs.
//!
//! On its old node, the slot would get an empty volume of that name. These rules hold from format 6 on.
//! They cover no binds: no search tells whether the old node has files at that path too.

use std::collections::BTreeSet;

use model::{
    NodeId, data_rules::DataRules, data_sharing::Program, handover::have_same_program_and_variables,
    register::CopyState, replica_files::FilesState,
};

use super::{
    DataLocation, Seeder, Slot,
    recorded::{has_user_with_number, nodes_of_other_stacks},
};
use crate::volumes::{
    mounts::{copies, find_copy, is_bind},
    replica_files::{Entry, OtherUsers, Replica, all_entries, mounts_by_spec, stack_of, task_mounts},
    scope::stays,
};

impl<'a> Seeder<'a> {
    /// Keeps a slot with its former files while a rival has its new ones, so that its old task can go on.
    pub(super) fn stay_while_contested(&self, slot: &Slot) -> Option<Result<NodeId, String>> {
        let replica = Replica::with_mount_change(self.intent, self.name, slot.number)?;
        replica
            .find_rival(&mut OtherUsers::default())
            .map(|_| self.go_to(&replica.home))
    }

    /// Returns the node of the slot's new volume, or the reason why it waits. Returns `None` if it has no new volume on
    /// another node, or keeps some of its files.
    pub(super) fn follow_new_volume(&self, slot: &'a Slot) -> Option<Result<NodeId, String>> {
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
        if may_be_held && DataRules::of(self.intent, &self.service.spec) == DataRules::Strict {
            candidates.retain(|location| self.would_start_on(location, &dropped));
        }
        (!candidates.is_empty()).then(|| self.adopt_first(slot, &candidates))
    }

    /// Whether the slot's new task would start on a copy, in place of its `dropped` files.
    ///
    /// This foresees the answer of [`model::directory_origin`] on that node. If tasks have made the copy, one of them must
    /// have had it at the same path, and be of this service, of its twin, or of one with its program that gives it up.
    /// In a swap, any service will do.
    fn would_start_on(&self, location: &DataLocation<'_>, dropped: &[Entry<'_>]) -> bool {
        // Only the register still knows a twin that has released the copy.
        let users = location.copy.users.keys();
        let has_twin = users
            .filter_map(|user| self.intent.services.get(user))
            .any(|user| user.spec.job.is_none() && have_same_program_and_variables(&user.spec, &self.service.spec));
        if !location.copy.is_made_by_task || has_twin {
            return true;
        }

        let mut writers = all_entries(self.intent).filter(|entry| {
            entry.location() == (location.node, location.volume)
                && dropped.iter().any(|former| former.files.target == entry.files.target)
        });
        writers.any(|entry| match entry.service(self.intent) {
            Some(writer) if entry.replica.service != *self.name => {
                let has_same_program = Program::of(&writer.spec) == Program::of(&self.service.spec);
                have_same_program_and_variables(&writer.spec, &self.service.spec)
                    || (has_same_program && entry.is_given_up(self.intent))
                    || dropped.iter().any(|former| self.goes_to_another_service(former))
            }
            // The log no longer knows what a removed service ran.
            _ => true,
        })
    }

    /// Whether another service of the stack is to get the files of `entry` at their path, which lifts rule 2.
    fn goes_to_another_service(&self, entry: &Entry<'_>) -> bool {
        let Entry { replica, files } = entry;
        let services = self.intent.services.iter();
        let mut siblings =
            services.filter(|(name, other)| *name != self.name && stack_of(&other.spec) == replica.stack);
        siblings.any(|(name, sibling)| {
            mounts_by_spec(self.intent, name, &sibling.spec, replica.slot, files.node)
                .iter()
                .any(|mount| mount.writes && mount.leads_to(files))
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

        let shunned = nodes_of_other_stacks(self.intent, &self.service.spec);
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

    /// Each other slot gets the copy on its own node, or else the one whose user has its number.
    fn drop_copies_of_other_slots(&self, slot: &Slot, volume: &str, locations: &mut Vec<DataLocation<'a>>) {
        let is_other_slot = |number: u32| number != slot.number && number <= self.service.spec.replicas;
        let placed = self
            .before
            .iter()
            .flat_map(|(node, slots)| slots.iter().map(|number| (number, *node)));
        let (served_slots, occupied_nodes): (BTreeSet<_>, BTreeSet<_>) = placed
            .chain(self.recorded.nodes_of_slots())
            .filter(|(number, node)| is_other_slot(*number) && find_copy(self.intent, volume, *node).is_some())
            .unzip();

        locations.retain(|location| {
            let mut numbers = location.copy.users.values().flatten();
            let is_reserved = numbers.any(|number| is_other_slot(*number) && !served_slots.contains(number));
            !occupied_nodes.contains(&location.node) && (has_user_with_number(location, slot) || !is_reserved)
        });
    }
}
