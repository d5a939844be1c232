//! Reassigns a dead node's slots. A fast path for `State::place` that must give the same result.
//!
//! One node's death affects hundreds of services at once. They share a [`NodeBoard`], a table of all nodes and their
//! loads, which chooses the new nodes. This module decides when that is enough, and stores the result.

use model::{
    Name, Shared,
    intent::{Service, slots},
};
use netd_util::fault_injection::{self, Mutant};

use super::State;
use crate::placement::{NodeBoard, Refill};
use crate::volumes::{
    self,
    replica_files::{service_entries, stack_of},
};

impl State {
    /// Moves a service's slots off dead nodes and updates `board`. Returns whether the service gained nodes. Returns
    /// `None`, with nothing changed, if this shortcut does not apply; use `place`.
    pub(super) fn refill(&mut self, index: u64, name: &Name, board: &mut NodeBoard) -> Option<bool> {
        let service = self.intent.services.get(name)?;
        if self.needs_full_placement(name, service) || fault_injection::on(Mutant::PlaceTwice) {
            return None;
        }

        // The board's loads include what ended slots have reserved.
        let reserves = service.spec.placement.reserve != model::spec::Resources::default();
        if reserves && crate::job::ended_reservations(&self.intent).next().is_some() {
            return None;
        }

        let before = self.intent.placements.get(name)?.clone();
        let request = self.placement_request(name, service);
        let Refill { gone, given } = board.refill(&self.intent.nodes, &before, &request, |id| self.avoids(name, id))?;
        let per_task = service.spec.placement.reserve;
        if gone.is_empty() {
            return Some(false);
        }

        let mut placed = (*before).clone();
        let mut changed = Vec::with_capacity(gone.len() + given.len());
        for id in gone {
            let slots = placed.remove(&id).unwrap_or_default();
            self.loads.entry(id).or_default().sub(slots.len(), per_task);
            changed.push(id);
        }

        let mut gained = false;
        for (id, slots) in given {
            self.loads.entry(id).or_default().add(slots.len(), per_task);
            gained |= !placed.contains_key(&id);
            let on_node = placed.entry(id).or_default();
            *on_node = slots::union(on_node, &slots);
            changed.push(id);
        }

        for id in changed {
            let load = self.loads.get(&id).copied().unwrap_or_default();
            board.set(id, load);
            if load.tasks == 0 {
                self.loads.remove(&id);
            }
        }

        self.intent_mut(index)
            .placements
            .insert(name.clone(), Shared::new(placed));
        Some(gained)
    }

    /// Whether the service has any state that the fast path does not consider.
    fn needs_full_placement(&self, name: &Name, service: &Service) -> bool {
        let intent = &self.intent;
        let tracks_ended_slots = service.spec.job.is_some() || intent.jobs.contains_key(name);
        let is_updating = service
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.is_open() || !rollout.surge.is_empty() || !rollout.pending.is_empty());
        let is_unsettled = service.problem.is_some() || intent.leaving.contains_key(name);
        if tracks_ended_slots || is_updating || is_unsettled {
            return true;
        }

        // Slots with recorded volumes follow their data.
        let is_in_register = !intent.register().volumes.is_empty() && volumes::is_tracked(intent, name, &service.spec);
        is_in_register || !service_entries(intent, stack_of(&service.spec), name).is_empty()
    }
}
