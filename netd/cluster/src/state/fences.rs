//! Keeps the [fences](crate::fences) in step with the placements.

use model::{Name, NodeId, intent::ObjectKey};

use super::{Applied, State};
use crate::fences::{self, FenceId};

impl State {
    /// Runs after each command, so that no way to lose a slot is missed. `changed` may be new among the writers.
    pub(super) fn follow_writers(&mut self, index: u64, changed: Option<&ObjectKey>) {
        let mut names: Vec<Name> = self.intent.register().writers.keys().cloned().collect();
        if let Some(ObjectKey::Service(name)) = changed {
            names.push(name.clone());
        }
        for name in names {
            match fences::follow(&self.intent, &name, index) {
                now if now.as_ref() == self.intent.register().writers.get(&name) => {}
                Some(writers) => _ = self.register(index).writers.insert(name, writers),
                None => _ = self.register(index).writers.remove(&name),
            }
        }
    }

    pub(super) fn lift_fence(&mut self, index: u64, id: &FenceId) -> Applied {
        let writers = self.intent.register().writers.get(&id.service);
        if writers
            .and_then(|writers| writers.fences.get(&id.node))
            .is_none_or(|fence| fence.revision != id.revision)
        {
            return Applied::Unchanged;
        }
        self.register(index)
            .writers
            .or_default(id.service.clone())
            .fences
            .remove(&id.node);
        Applied::Done
    }

    /// The lost log may have put any slot on any node. No node has the id 0, so only time lifts these fences.
    pub(super) fn fence_all(&mut self, index: u64) {
        self.follow_writers(index, None);
        for name in self.intent.register().writers.clone().keys() {
            let replicas = self
                .intent
                .services
                .get(name)
                .map_or(0, |service| service.spec.replicas);
            let writers = self.register(index).writers.or_default(name.clone());
            let fence = writers.fences.entry(NodeId(0)).or_default();
            fence
                .slots
                .extend(writers.holders.values().flatten().copied().chain(1..=replicas));
            fence.revision = index;
            fence.outlives_ms = fence.outlives_ms.max(writers.outlives_ms);
        }
    }
}
