//! Reassigns a dead node's slots. A fast path for `State::place` that must give the same result.

use model::{Name, Shared};

use super::State;
use crate::fault_injection::{self, Mutant};
use crate::placement::{NodeBoard, Refill, slots};

impl State {
    /// Moves a service's slots off dead nodes and updates `board`. Returns whether the service gained nodes. Returns
    /// `None`, with nothing changed, if this shortcut does not apply; use `place`.
    pub(super) fn refill(&mut self, index: u64, name: &Name, board: &mut NodeBoard) -> Option<bool> {
        let service = self.intent.services.get(name).filter(|s| s.spec.job.is_none())?;
        let rolls = |r: &model::intent::Rollout| r.is_open() || !r.surge.is_empty() || !r.pending.is_empty();
        let busy = service.problem.is_some() || service.rollout.as_ref().is_some_and(rolls);
        let busy = busy || self.intent.jobs.contains_key(name);
        let has_data =
            !self.intent.register().volumes.is_empty() && crate::volumes::is_tracked(&self.intent, name, &service.spec);
        if busy || has_data || self.intent.leaving.contains_key(name) || fault_injection::on(Mutant::PlaceTwice) {
            return None;
        }
        let before = self.intent.placements.get(name)?.clone();
        let ask = self.request(name, service);
        let Refill { gone, given } = board.refill(&self.intent.nodes, &before, &ask, |id| self.avoids(name, id))?;
        let each = service.spec.placement.reserve;
        if gone.is_empty() {
            return Some(false);
        }
        let mut placed = (*before).clone();
        let mut changed = Vec::with_capacity(gone.len() + given.len());
        for id in gone {
            let slots = placed.remove(&id).unwrap_or_default();
            self.loads.entry(id).or_default().sub(slots.len(), each);
            changed.push(id);
        }
        let mut gained = false;
        for (id, slots) in given {
            self.loads.entry(id).or_default().add(slots.len(), each);
            gained |= !placed.contains_key(&id);
            let set = placed.entry(id).or_default();
            *set = slots::union(set, &slots);
            changed.push(id);
        }
        for id in changed {
            let load = self.loads.get(&id).copied().unwrap_or_default();
            board.set(id, load);
            if load.tasks == 0 {
                self.loads.remove(&id);
            }
        }
        self.change(index).placements.insert(name.clone(), Shared::new(placed));
        Some(gained)
    }
}
