//! Times the move of a slot whose update gives it a volume on another node.
//!
//! Until the update reaches a slot, its task has the old mounts on any node. Afterwards it has the new ones, also on
//! a node that it is leaving. So a slot that writes files must move just when the update reaches it. Otherwise one of
//! its tasks would run on an empty directory.

use model::{
    NodeId,
    intent::{SlotSet, slots},
    replica_files::FilesState,
};

use super::{NOWHERE, Seeder, Slot};
use crate::volumes::{
    mounts::{contains_slot, find_copy, slot_mounts},
    replica_files::{Entry, entries_of, replica_key, stack_of},
};

impl<'a> Seeder<'a> {
    /// Returns the node on which a slot runs for now, if its data is on `target`.
    pub(super) fn time_move(&mut self, slot: &'a Slot, target: NodeId) -> NodeId {
        let present = self.usable_current_node(slot);
        if present == NOWHERE || present == target {
            return target;
        }
        if self.awaits_update_on_files(slot, present, target) {
            return present;
        }

        self.stop_if_data_is_elsewhere(slot);
        target
    }

    /// Keeps an updated slot from starting on the node that it leaves, whether it has another node yet or not.
    pub(super) fn stop_if_data_is_elsewhere(&mut self, slot: &'a Slot) {
        if self.has_only_former_files_on(slot, self.usable_current_node(slot)) {
            self.stop_at_once(slot);
        }
    }

    pub(super) fn stop_at_once(&mut self, slot: &Slot) {
        let stopped = SlotSet(vec![(slot.number, slot.number)]);
        self.seeded.stop_at_once = slots::union(&self.seeded.stop_at_once, &stopped);
    }

    /// Whether the slot's old task writes files on `present`, and only its new task has a reason to go to `target`.
    fn awaits_update_on_files(&self, slot: &Slot, present: NodeId, target: NodeId) -> bool {
        let (running_spec, generation) = self.service.template(slot.number);
        if generation == self.service.generation {
            return false;
        }

        let has_files_on = |node| {
            self.entries_on(slot, node)
                .iter()
                .any(|entry| entry.is_specified(self.intent))
        };
        let has_copy_on_target = slot_mounts(self.intent, self.name, running_spec, slot.number)
            .iter()
            .any(|mount| find_copy(self.intent, &mount.source, target).is_some());
        has_files_on(present) && !has_files_on(target) && !has_copy_on_target
    }

    /// Whether an update has reached the slot, which has had files on `node`, but none of the data that it now mounts.
    ///
    /// That is so during the command by which an update reaches the slot, since the record follows after each command.
    fn has_only_former_files_on(&self, slot: &'a Slot, node: NodeId) -> bool {
        // The record omits read-only volumes. So without this check, a task that reads one and writes to a bind would
        // look just updated until the register lists its copy.
        let rollout = self.service.rollout.as_ref();
        let is_updated = rollout.is_some_and(|rollout| rollout.is_moving() && !rollout.is_pending(slot.number));
        if !is_updated {
            return false;
        }

        let entries = self.entries_on(slot, node);
        !entries.is_empty()
            && entries.iter().all(|entry| !slot.mounts_source(&entry.files.source))
            && self.copies_of(slot).all(|location| location.node != node)
    }

    /// Whether an update has just given the slot the first mounts that count as its data.
    pub(super) fn gets_first_data_mounts(&self, slot: &'a Slot, node: NodeId) -> bool {
        let was_registered = self.entries_on(slot, node).iter().any(|entry| {
            find_copy(self.intent, &entry.files.source, node)
                .is_some_and(|copy| contains_slot(&copy.users, self.name, slot.number))
        });
        !was_registered && self.has_only_former_files_on(slot, node)
    }

    fn entries_on(&self, slot: &Slot, node: NodeId) -> Vec<Entry<'a>> {
        self.latest_entries(slot)
            .filter(|entry| entry.files.node == node)
            .collect()
    }

    /// Returns the slot's recorded files, without those that it has left behind.
    pub(super) fn latest_entries(&self, slot: &Slot) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        let key = replica_key(stack_of(&self.service.spec), self.name, slot.number);
        let replica = self.intent.fields.cluster.replica_files.get(&key);
        replica
            .into_iter()
            .flat_map(entries_of)
            .filter(|entry| entry.files.state != FilesState::Left)
    }
}
