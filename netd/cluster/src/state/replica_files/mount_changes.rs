//! Follows the updates that change the mounts of replicas. `crate::volumes::replica_files::mount_changes` has the rules.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name,
    replica_files::{FilesState, MountChange, ReplicaFiles},
};

use super::{State, key_of};
use crate::replica_record::rival_of;
use crate::volumes::{
    find_copy, is_bind,
    replica_files::{OtherUsers, Replica, drop_unused_templates, entries_of, service_entries, stack_of},
};

/// How far one command follows a chain of updates that wait for each other. The next command goes on from there.
const MAX_PASSES: usize = 8;

impl State {
    /// Begins the mount changes of the `changed` services, and updates or ends those of all services.
    pub(super) fn update_mount_changes(&mut self, index: u64, changed: &BTreeSet<&Name>) {
        for _ in 0..MAX_PASSES {
            if !self.revise_mount_changes(index, changed) {
                break;
            }
        }
    }

    /// Judges each mount change by the others as they were before this pass. Returns whether any has changed.
    fn revise_mount_changes(&mut self, index: u64, changed: &BTreeSet<&Name>) -> bool {
        let intent = self.intent();
        // A replica that has lost its last entry has also lost its mount change.
        let mut edited = changed.clone();
        let mut freed = BTreeMap::<_, Vec<_>>::new();
        let mut users = OtherUsers::default();

        for (key, record) in &intent.fields.cluster.replica_files {
            if record.mount_change.is_none() && !changed.contains(&record.service) {
                continue;
            }
            let next = Replica::new(&intent, record).and_then(|replica| replica.next_mount_change(&mut users));
            if next == record.mount_change {
                continue;
            }

            if rival_of(record).is_some() && next.as_ref().is_none_or(|change| change.rival.is_none()) {
                freed.entry(&record.service).or_default().push(record);
            }
            self.set_mount_change(index, key, next);
            edited.insert(&record.service);
        }

        for (name, records) in freed {
            self.place_freed_replicas(index, name, &records);
        }
        for name in edited {
            self.trim_templates(index, name);
        }
        intent.fields.cluster.replica_files != self.intent.fields.cluster.replica_files
    }

    /// Lets replicas go to their new volumes, once their updates are no longer held.
    ///
    /// An entry for a new source says that a task may have started on it. A rival has prevented that. Before a release,
    /// the leader has asked their nodes for those sources.
    pub(super) fn place_freed_replicas(&mut self, index: u64, name: &Name, records: &[&ReplicaFiles]) {
        let intent = self.intent();
        let (absent, present): (Vec<_>, Vec<_>) = records
            .iter()
            .flat_map(|record| entries_of(record))
            .filter(|entry| entry.files.state == FilesState::Placed && entry.is_specified(&intent))
            .partition(|entry| {
                let (node, source) = entry.location();
                !is_bind(source) && find_copy(&intent, source, node).is_none()
            });

        // These would tie the replica to a node that lacks the volume.
        for entry in absent {
            self.remove_files(index, entry);
        }
        self.place(index, name);
        self.update_fences(index, None);

        let intent = self.intent();
        for entry in present.into_iter().filter(|entry| !entry.is_mounted(&intent)) {
            self.remove_files(index, entry);
        }
        self.record_placed_replicas(index, &intent, name);
    }

    /// Ends the mount changes of the service's placed replicas. Call it when all of these have been seen updated.
    pub(in crate::state) fn end_mount_changes(&mut self, index: u64, name: &Name) {
        let intent = self.intent();
        let Some(service) = intent.services.get(name) else {
            return;
        };

        let placed = self.placed_slots(name);
        for entry in service_entries(&intent, stack_of(&service.spec), name) {
            if entry.replica.mount_change.is_some() && placed.contains(entry.replica.slot) {
                self.set_mount_change(index, &key_of(entry), None);
            }
        }
    }

    fn set_mount_change(&mut self, index: u64, key: &String, change: Option<MountChange>) {
        if let Some(record) = self.intent_mut(index).fields.cluster.replica_files.get_mut(key) {
            record.mount_change = change;
        }
    }

    /// Applies [`drop_unused_templates`] to the stored rollout of a service.
    fn trim_templates(&mut self, index: u64, name: &Name) {
        let Some(stored) = self
            .intent
            .services
            .get(name)
            .and_then(|service| service.rollout.as_ref())
        else {
            return;
        };

        if stored.pending.iter().all(|group| !group.slots.is_empty()) {
            return;
        }

        let mut rollout = stored.clone();
        drop_unused_templates(&self.intent, name, &mut rollout.pending);
        if rollout != *stored
            && let Some(service) = self.intent_mut(index).services.get_mut(name)
        {
            service.rollout = Some(rollout);
            self.release_unused(index, name);
        }
    }
}
