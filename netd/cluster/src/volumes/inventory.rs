//! Finds the volumes about which the leader must ask the nodes, to keep the register up to date.
//!
//! The *register* in the Raft log lists each node's *copy* of a volume, and the slots (replicas) that use it. Only
//! a node knows what is on its disk, so each function returns its open questions by node.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, NodeId,
    api::DataStore,
    register::CopyState,
    replica_files::{DirectoryWriter, FilesState, ReplicaFiles},
};
use serde::{Deserialize, Serialize};

use super::{
    describe_directory_writer,
    mounts::{contains_slot, copies, find_copy, is_moving, is_tracked, slot_mounts},
    scope::is_surge,
};
use crate::{
    job,
    replica_record::{find_record, rival_of},
};

/// The log keeps this many writers of a copy. One that it lacks can only make an update wait for a release.
const MAX_WRITERS: usize = 32;

/// A slot that mounts a volume.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Use {
    pub service: Name,
    pub slot: u32,
    pub volume: String,
    pub writes: bool,
}

impl Use {
    /// Whether this use on `node` would change the register. The state machine checks this again, so that a late
    /// answer cannot undo a move.
    pub(crate) fn changes_register(&self, intent: &Intent, node: NodeId) -> bool {
        let Use {
            service, slot, volume, ..
        } = self;
        let recorded_node = copies(intent, volume)
            .find(|(_, copy)| contains_slot(&copy.users, service, *slot))
            .map(|(node, _)| node);
        let is_placed = intent.slots(service, node).is_some_and(|slots| slots.contains(*slot));
        let runs_there = is_placed && job::logged_end(intent, service, *slot).is_none();
        let is_new_location = recorded_node.is_none_or(|recorded| recorded != node && runs_there);
        if !is_new_location || is_moving(intent, volume, node) {
            return false;
        }

        // While the slot's update is held, it is the old task that runs. It uses neither a new source nor a rival's copy.
        let record = find_record(intent, service, *slot);
        if record.is_some_and(|record| awaits_start_on(record, volume, node)) {
            return false;
        }
        let has_rival = record.is_some_and(|record| rival_of(record).is_some());
        find_copy(intent, volume, node)
            .is_none_or(|copy| matches!(copy.state, CopyState::Current | CopyState::Unconfirmed) && !has_rival)
    }
}

/// Whether an update that may be held gives the replica this `source`, and the leader has not seen it start there.
fn awaits_start_on(record: &ReplicaFiles, source: &str, node: NodeId) -> bool {
    let mut placed = record.files.iter().filter(|files| files.state == FilesState::Placed);
    record.mount_change.is_some() && placed.any(|files| files.node == node && files.source == source)
}

/// Returns the uses that the register lacks. The leader records each once its task has begun.
pub fn unrecorded_uses(intent: &Intent) -> BTreeMap<NodeId, Vec<Use>> {
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (name, service) in &intent.services {
        if !is_tracked(intent, name, &service.spec) {
            continue;
        }

        let placed = intent.placements.get(name).into_iter().flatten();
        let ended = intent.jobs.get(name).into_iter().flat_map(|ends| &ends.ran_on);
        let slots = placed
            .chain(ended)
            .flat_map(|(node, slots)| slots.iter().map(|slot| (*node, slot)));
        for (node, slot) in slots.filter(|(node, slot)| !is_surge(service, *slot) && intent.nodes.contains_key(node)) {
            for mount in slot_mounts(intent, name, service.template(slot).0, slot) {
                let used = Use {
                    service: name.clone(),
                    slot,
                    volume: mount.source,
                    writes: mount.writes,
                };
                if used.changes_register(intent, node) {
                    found.entry(node).or_default().push(used);
                }
            }
        }
    }
    found
}

/// Returns the writers that the register should have for the copy of `volume` which `node` describes as `store`.
pub fn writers_to_record(
    intent: &Intent,
    node: NodeId,
    volume: &str,
    store: &DataStore,
) -> Option<Vec<DirectoryWriter>> {
    // A confined worker could claim to have a restored backup, and so attract a database.
    if intent.is_confined(node) {
        return Some(list_witnessed_writers(intent, node, volume));
    }

    match &store.writers {
        Some(writers) => Some(writers[writers.len().saturating_sub(MAX_WRITERS)..].to_vec()),
        // Without any file, it is no backup either.
        None => store.empty.then(Vec::new),
    }
}

/// Lists the services that have run on the copy of `volume` on `node`, by the leader's own records.
fn list_witnessed_writers(intent: &Intent, node: NodeId, volume: &str) -> Vec<DirectoryWriter> {
    let Some(copy) = find_copy(intent, volume, node) else {
        return Vec::new();
    };

    let mut writers = Vec::new();
    for (name, slots) in &copy.users {
        let Some(service) = intent.services.get(name) else {
            continue;
        };
        let records = slots.iter().filter_map(|slot| find_record(intent, name, *slot));
        let targets = BTreeSet::from_iter(
            records
                .flat_map(|record| &record.files)
                .filter(|files| files.node == node && files.source == volume)
                .filter(|files| matches!(files.state, FilesState::Current | FilesState::Left))
                .map(|files| &files.target),
        );
        writers.extend(
            targets
                .into_iter()
                .map(|target| describe_directory_writer(name, &service.spec, target)),
        );
    }

    // Only an earlier search can tell what a removed service ran.
    let stored = copy.writers.iter().flatten();
    writers.extend(
        stored
            .filter(|writer| !intent.services.contains_key(&writer.service))
            .cloned(),
    );
    writers.truncate(MAX_WRITERS);
    writers
}

/// Returns the copies that no service uses. Somebody may have deleted them with Docker.
pub fn idle_copies(intent: &Intent) -> BTreeMap<NodeId, BTreeSet<String>> {
    let mut idle = BTreeMap::<_, BTreeSet<_>>::new();
    for (volume, record) in &intent.register().volumes {
        for (node, copy) in &record.copies {
            let is_used = copy.users.keys().any(|name| intent.services.contains_key(name));
            if !is_used && intent.nodes.contains_key(node) && !is_moving(intent, volume, *node) {
                idle.entry(*node).or_default().insert(volume.clone());
            }
        }
    }
    idle
}

/// Returns the copies of removed nodes, each under a trusted node with the same host name. That may be the same host,
/// which has joined again and still has the files.
pub fn orphaned_copies(intent: &Intent) -> BTreeMap<NodeId, BTreeSet<String>> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    for (volume, record) in &intent.register().volumes {
        for (owner, copy) in &record.copies {
            if intent.nodes.contains_key(owner) {
                continue;
            }

            let mut same_name = intent
                .nodes
                .iter()
                .filter(|(id, node)| node.hostname == copy.hostname && !intent.is_confined(**id));
            if let Some((id, _)) = same_name.find(|(id, _)| !record.copies.contains_key(id)) {
                found.entry(*id).or_default().insert(volume.clone());
            }
        }
    }
    found
}
