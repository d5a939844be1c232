//! Keeps the [fences](crate::fences) in step with the placements.
//!
//! Some services must never run two tasks of one slot. When a node loses such a slot, it gets
//! a *fence*, and no other node starts the slot until that is lifted. The register's `writers` holds the fences of each
//! such service, and the slots that its nodes held after the last command.

use model::{Name, NodeId, intent::ObjectKey, register::UNLIMITED_MS};

use super::{Applied, State};
use crate::{
    fences::{self, FenceId},
    stored::Rules,
};

/// No node has this id, so none can lift its fence early. Only the leader's timer does.
const UNKNOWN_NODE: NodeId = NodeId(0);

impl State {
    /// Begins the fences of all services that need some. A node's report or a setting can make that so for any service.
    pub(super) fn begin_fences(&mut self, index: u64) {
        let names = self.intent.services.keys().cloned().collect();
        self.update_fences_of(index, names);
    }

    /// Fences the slots that nodes have lost. It runs after each command, so that no way to lose a slot is missed.
    ///
    /// `changed` is the command's object, which may be a service that has just begun to need fences.
    pub(super) fn update_fences(&mut self, index: u64, changed: Option<&ObjectKey>) {
        let mut names: Vec<Name> = self.intent.register().writers.keys().cloned().collect();
        if let Some(ObjectKey::Service(name)) = changed {
            names.push(name.clone());
        }
        self.update_fences_of(index, names);
    }

    fn update_fences_of(&mut self, index: u64, names: Vec<Name>) {
        for name in names {
            let updated = fences::update_writers(&self.intent, &name, index);
            if updated.as_ref() == self.intent.register().writers.get(&name) {
                continue;
            }

            let writers = &mut self.register_mut(index).writers;
            match updated {
                Some(updated) => writers.insert(name, updated),
                None => writers.remove(&name),
            };
        }
    }

    /// Lifts a fence, unless it has been renewed since the revision in `id`.
    pub(super) fn lift_fence(&mut self, index: u64, id: &FenceId) -> Applied {
        let writers = self.intent.register().writers.get(&id.service);
        let fence = writers.and_then(|writers| writers.fences.get(&id.node));
        if fence.is_none_or(|fence| fence.revision != id.revision) {
            return Applied::Unchanged;
        }

        let writers = self.register_mut(index).writers.or_default(id.service.clone());
        writers.fences.remove(&id.node);
        Applied::Done
    }

    /// Fences every slot after a restore, since the lost part of the log may have put any slot on any node.
    pub(super) fn fence_all(&mut self, index: u64) {
        self.update_fences(index, None);

        for (name, writers) in &self.intent.register().writers.clone() {
            // No timer would lift that fence, and the surviving nodes get their time to report.
            if [0, UNLIMITED_MS].contains(&writers.outlives_ms) && Rules::of(&self.intent).fences_shared_storage {
                continue;
            }
            let replicas = self
                .intent
                .services
                .get(name)
                .map_or(0, |service| service.spec.replicas);

            let writers = self.register_mut(index).writers.or_default(name.clone());
            let fence = writers.fences.entry(UNKNOWN_NODE).or_default();
            fence
                .slots
                .extend(writers.holders.values().flatten().copied().chain(1..=replicas));
            fence.revision = index;
            fence.outlives_ms = fence.outlives_ms.max(writers.outlives_ms);
        }
    }
}
