//! Finds the service that holds an update, because it has the update's new files and must not share them.
//!
//! netd-run applies *hand over* and *one server* only to a task that is about to start, when the old one has already been stopped. This
//! module foresees its answer from the log, and so goes by the names of the files.

use std::{
    borrow::Cow,
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    Intent, Name, NodeId,
    handover::departed_siblings,
    intent::Service,
    replica_files::{FilesState, ReplicaFiles},
    rivalry::{Access, Rivalry, RivalryKind},
    task_data::normalize_target,
};

use super::{Replica, before_mount_change, current_entries, is_scaled_away};
use crate::{
    placement::nodes_within_constraints,
    volumes::{
        contains_slot, find_copy, is_bind,
        replica_files::{Entry, all_entries, entries_of},
        writers::{PlacedWriter, compare_names},
    },
};

/// Caches the entries of other services on a source, so that the replicas of one service share a visit of the record.
#[derive(Default)]
pub(crate) struct OtherUsers<'a>(BTreeMap<(&'a Name, String), Vec<Entry<'a>>>);

impl<'a> OtherUsers<'a> {
    fn list(&mut self, intent: &'a Intent, service: &'a Name, source: &str) -> &[Entry<'a>] {
        self.0.entry((service, source.to_owned())).or_insert_with(|| {
            all_entries(intent)
                .filter(|other| other.files.source == source && other.replica.service != *service)
                .collect()
        })
    }
}

impl<'a> Replica<'a> {
    /// Finds the entry of a rival that has files which are new to this replica, and that may keep them.
    pub(crate) fn find_rival(&self, users: &mut OtherUsers<'a>) -> Option<Entry<'a>> {
        let Replica { intent, record, .. } = *self;
        let node = self.home.files.node;
        let has_left_home = entries_of(record).any(|entry| entry.files.node != node && entry.is_mounted(intent));
        let is_reached = record.mount_change.as_ref()?.former_generation != self.service.template(record.slot).1;
        if has_left_home || !is_reached {
            return None;
        }

        let task = PlacedWriter::new(intent, &record.service, record.slot, node)?;
        task.accesses()
            .iter()
            .find_map(|access| self.find_rival_on(access, users))
    }

    fn find_rival_on(&self, ours: &Access<'_>, users: &mut OtherUsers<'a>) -> Option<Entry<'a>> {
        let Replica { intent, record, .. } = *self;
        let node = self.home.files.node;
        let source = ours.mount.source.as_str();

        let own = Vec::from_iter(entries_of(record).filter(|entry| entry.location() == (node, source)));
        if own.iter().any(Entry::has_run) {
            return None;
        }
        let is_ahead = |other: &Entry<'_>| match other.files.state {
            FilesState::Placed => own.iter().all(|entry| other.files.revision < entry.files.revision),
            _ => other.has_run(),
        };

        let other_nodes = LazyCell::new(|| self.nodes_to_follow(source));
        users
            .list(intent, &record.service, source)
            .iter()
            .copied()
            .filter(|other| other.files.node == node || other_nodes.contains(&other.files.node))
            .find(|other| is_ahead(other) && self.is_lasting_rival(ours, other))
    }

    /// Returns the nodes to which placement might send the replica for its new `source`.
    fn nodes_to_follow(&self, source: &str) -> Vec<NodeId> {
        let Replica { intent, record, .. } = *self;
        let stays_at_home = self.home.files.is_global
            || is_bind(source)
            || find_copy(intent, source, self.home.files.node).is_some()
            || current_entries(intent, record).any(|entry| entry.is_specified(intent));
        if stays_at_home {
            return Vec::new();
        }

        let mut nodes = nodes_within_constraints(intent, &record.service, &self.service.spec);
        nodes.retain(|node| find_copy(intent, source, *node).is_some());
        nodes
    }

    fn is_lasting_rival(&self, ours: &Access<'_>, other: &Entry<'_>) -> bool {
        let Some(rivalry) = self.find_rivalry(ours, other) else {
            return false;
        };

        // Scaling to 0 completes a handover. A twin that is only stopped will want its files back, unless they were this
        // replica's before, as when a major upgrade is rolled back.
        let is_return = find_copy(self.intent, &other.files.source, other.files.node)
            .is_some_and(|copy| contains_slot(&copy.users, &self.record.service, self.record.slot));
        let is_handover = rivalry.kind != RivalryKind::Twins
            || is_return
            || departed_siblings(&self.service.spec).contains(&other.replica.service);
        !(is_handover && is_scaled_away(self.intent, other))
    }

    /// Compares `ours` with the task that writes to the files of `other`, unless an update is sure to take them from it.
    fn find_rivalry(&self, ours: &Access<'_>, other: &Entry<'_>) -> Option<Rivalry> {
        let Entry { replica, files } = other;
        let mut service = Cow::Borrowed(other.service(self.intent)?);
        let old_task_may_last = self.may_stay_held(ours, other);
        if old_task_may_last
            && let Some(former) = before_mount_change(self.intent, &replica.service, replica.slot, files.node)
        {
            service = Cow::Owned(former);
        }

        PlacedWriter::of_service(self.intent, &replica.service, &service, replica.slot, files.node)?
            .accesses()
            .iter()
            .filter(|theirs| old_task_may_last || !theirs.writer.gives_up.contains(&theirs.source))
            .find_map(|theirs| compare(ours, theirs))
    }

    /// Whether the replica of `other` has a mount change that could stay held after this replica has stopped.
    fn may_stay_held(&self, ours: &Access<'_>, other: &Entry<'_>) -> bool {
        let Entry { replica, files } = other;
        let Some(change) = replica
            .mount_change
            .as_ref()
            .filter(|_| files.state == FilesState::Current)
        else {
            return false;
        };

        // A takeover within a stack lifts rule 2, but not the wait for a rival.
        let is_freed_by_takeover = change.rival.is_none()
            && !replica.stack.is_empty()
            && replica.stack == self.record.stack
            && normalize_target(&ours.mount.target) == files.target;
        !is_freed_by_takeover && !self.is_in_ring_with(replica)
    }

    /// Whether the new sources of `first` lead back to this service, directly as in a swap, or through further updates.
    /// The members of such a ring must not wait for each other.
    fn is_in_ring_with(&self, first: &ReplicaFiles) -> bool {
        let intent = self.intent;
        let mut members = BTreeSet::from([&first.service]);
        let mut queue = Vec::from_iter(Replica::new(intent, first));
        while let Some(member) = queue.pop() {
            let gained = member.list_new_sources();
            for entry in all_entries(intent).filter(|entry| gained.contains(&entry.files.source)) {
                if is_being_given_up(intent, &entry) {
                    if members.insert(&entry.replica.service) {
                        queue.extend(Replica::new(intent, entry.replica));
                    }
                } else if member.will_compete_with(&entry) {
                    // A rival that keeps its files holds the whole ring.
                    return false;
                }
            }
        }
        members.contains(&self.record.service)
    }

    /// Whether this replica and the one that runs on `other` are rivals on its node, once both are updated.
    fn will_compete_with(&self, other: &Entry<'_>) -> bool {
        let node = self.home.files.node;
        let is_beside = other.files.node == node && other.has_run() && other.replica.service != self.record.service;
        let Some(their_service) = other.service(self.intent).filter(|_| is_beside) else {
            return false;
        };

        let [our_service, their_service] = [self.service, their_service].map(|service| Service {
            rollout: None,
            ..service.clone()
        });
        let (Some(our_task), Some(their_task)) = (
            PlacedWriter::of_service(self.intent, &self.record.service, &our_service, self.record.slot, node),
            PlacedWriter::of_service(
                self.intent,
                &other.replica.service,
                &their_service,
                other.replica.slot,
                node,
            ),
        ) else {
            return false;
        };
        let their_accesses = their_task.accesses();
        our_task
            .accesses()
            .iter()
            .any(|ours| their_accesses.iter().any(|theirs| compare(ours, theirs).is_some()))
    }

    fn list_new_sources(&self) -> BTreeSet<String> {
        let sources = self
            .list_mounts(&self.service.spec)
            .into_iter()
            .map(|(source, ..)| source);
        sources
            .filter(|source| current_entries(self.intent, self.record).all(|own| own.files.source != *source))
            .collect()
    }
}

fn compare(ours: &Access<'_>, theirs: &Access<'_>) -> Option<Rivalry> {
    Rivalry::find(ours, theirs, compare_names(ours.mount, theirs.mount)?)
}

fn is_being_given_up(intent: &Intent, entry: &Entry<'_>) -> bool {
    entry.replica.mount_change.is_some()
        && entry.files.state == FilesState::Current
        && Replica::new(intent, entry.replica).is_some_and(|owner| {
            let mounts = owner.list_mounts(&owner.service.spec);
            mounts.iter().all(|(source, ..)| *source != entry.files.source)
        })
}
