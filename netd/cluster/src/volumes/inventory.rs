//! Finds the volumes about which the leader must ask the nodes, to keep the register up to date.
//!
//! The *register* in the Raft log lists each node's *copy* of a volume, and the slots (replicas) that use it. Only
//! a node knows what is on its disk, so each function returns its open questions by node.

use std::collections::{BTreeMap, BTreeSet};

use model::{Intent, Name, NodeId, register::CopyState};
use serde::{Deserialize, Serialize};

use super::{
    mounts::{contains_slot, copies, find_copy, is_moving, is_tracked, slot_mounts},
    scope::is_surge,
};
use crate::{
    job,
    replica_record::{find_record, rival_of},
};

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

        // While a rival holds the slot's update, it is the old task that runs. It does not use the rival's copy.
        let has_rival = find_record(intent, service, *slot).is_some_and(|record| rival_of(record).is_some());
        find_copy(intent, volume, node)
            .is_none_or(|copy| matches!(copy.state, CopyState::Current | CopyState::Unconfirmed) && !has_rival)
    }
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
