//! Recomputes placements after a command, for only those services that it can have affected.
//!
//! [`crate::placement`] is the pure algorithm for one service. This module builds its input, stores its result, and
//! keeps each node's total load up to date. It also handles the slots that the algorithm does not know:
//!
//! - *surge* slots, which an update adds so that new tasks start before old ones stop;
//! - *leaving* slots, which run on their old node until they are ready on the new one;
//! - *ended* slots, whose task must not restart, and which never move.
//!
//! A service with unplaced slots has a `problem`, and is retried whenever room may have been freed.
//!
//! `affected` chooses the services to place. For each, `request` builds the input, `run` and `surge` compute the
//! placement, and this file stores it. `loads` follows with the nodes' totals.

mod affected;
mod loads;
mod request;
mod run;
mod surge;

use model::{
    Name,
    intent::{Placed, Rollout, SlotSet, slots},
    spec::Mode,
};

pub use surge::GLOBAL_SURGE_BASE;

use self::run::PlacementRun;
use super::{Applied, CommandRefusal, State, graceful_move};
use crate::placement::{self, CandidateNode, PlacementPlan, PlacementRequest};

#[derive(Default)]
struct PlacementOutcome {
    /// The service is now on a node that it was not on before.
    gained: bool,
    /// Number of slots that moved to another node.
    moved: u32,
}

impl State {
    /// Recomputes one service's placement. Returns whether it gained nodes.
    pub(super) fn place(&mut self, index: u64, name: &Name) -> bool {
        self.place_by(index, name, placement::place).gained
    }

    /// Moves at most `budget` running slots to where a fresh placement would put them.
    pub(super) fn rebalance(&mut self, index: u64, name: &Name, budget: u32) -> Result<Applied, CommandRefusal> {
        if self.service(name)?.spec.job.is_some() {
            return Err(CommandRefusal::invalid(
                format!("{name} is a job: a task that moved would lose its work"),
                format!("netctl service ps {name}"),
            ));
        }

        let outcome = self.place_by(index, name, |before, hosts, request| {
            placement::rebalance(before, hosts, request, budget)
        });
        Ok(Applied::Moved(outcome.moved))
    }

    /// Places one service with `planner`, and stores the result.
    fn place_by(
        &mut self,
        index: u64,
        name: &Name,
        planner: impl FnOnce(&Placed, &[CandidateNode<'_>], &PlacementRequest<'_>) -> PlacementPlan,
    ) -> PlacementOutcome {
        self.reconcile_ends_with_nodes(index, name);
        let Some(service) = self.intent.services.get(name) else {
            return PlacementOutcome::default();
        };
        let stored = self.intent.placements.get(name).cloned().unwrap_or_default();
        let was_leaving = self.intent.leaving.get(name).cloned().unwrap_or_default();

        // Ended slots stay where they are. Without any, the shared placement need not be copied.
        let mut before = stored.clone();
        let ended = self.ended_slots(name);
        let pinned = if ended.is_empty() {
            Placed::new()
        } else {
            graceful_move::extract_slots(&mut before, &ended)
        };

        let open_rollout = service.rollout.as_ref().filter(|rollout| rollout.is_open());
        let run = PlacementRun {
            state: self,
            service,
            request: self.placement_request(name, service),
            before: &before,
            was_leaving: &was_leaving,
            requested_surge: open_rollout.map(|rollout| rollout.surge.clone()).unwrap_or_default(),
        };
        let mut new = run.compute(planner);
        graceful_move::merge_into(&mut new.placed, pinned);

        let gained = new.placed.keys().any(|id| !stored.contains_key(id));
        let problem_changed = service.problem != new.problem;
        let per_task = service.spec.placement.reserve;
        self.update_loads(&stored, &new.placed, per_task);
        self.update_loads(&was_leaving, &new.leaving, per_task);
        self.store_placement(index, name, new.placed, new.leaving, &new.surge);
        if problem_changed && let Some(service) = self.intent_mut(index).services.get_mut(name) {
            service.problem = new.problem;
        }
        PlacementOutcome {
            gained,
            moved: new.moved,
        }
    }

    /// Removes unwanted surge slots, as far as the service has enough slots without them.
    pub(super) fn drop_surge(&mut self, index: u64, name: &Name, mut dropped: SlotSet) {
        let Some(service) = self.intent.services.get(name) else {
            return;
        };

        let surge = service
            .rollout
            .as_ref()
            .map(|rollout| rollout.surge.clone())
            .unwrap_or_default();
        let regular = slots::minus(&slots::minus(&self.placed_slots(name), &surge), &dropped);
        let regular = slots::union(&regular, &self.ended_slots(name));
        if service.spec.mode == Mode::Replicated {
            let missing = service.spec.replicas.saturating_sub(regular.len());
            let kept = slots::take_lowest(&mut graceful_move::promotable(&dropped), missing);
            dropped = slots::minus(&dropped, &kept);
        }

        // Also stop a moving surge slot on its old node, or it would return as a regular slot.
        self.unplace_slots(index, name, &dropped, &dropped);
    }

    /// Removes some of a service's placed slots, and some of its leaving ones.
    pub(super) fn unplace_slots(&mut self, index: u64, name: &Name, from_placed: &SlotSet, from_leaving: &SlotSet) {
        self.edit_placed(index, name, |placed| {
            graceful_move::extract_slots(placed, from_placed);
        });
        self.edit_leaving(index, name, |leaving| {
            graceful_move::extract_slots(leaving, from_leaving);
        });
    }

    /// Edits a service's placement, and updates the nodes' loads.
    pub(super) fn edit_placed(&mut self, index: u64, name: &Name, edit: impl FnOnce(&mut Placed)) {
        let before = self.intent.placements.get(name).cloned().unwrap_or_default();
        let mut after = Placed::clone(&before);
        edit(&mut after);
        self.update_loads(&before, &after, self.task_reservation(name));
        self.set_placed(index, name, after);
    }

    /// Edits a service's leaving slots, and updates the nodes' loads.
    pub(super) fn edit_leaving(&mut self, index: u64, name: &Name, edit: impl FnOnce(&mut Placed)) {
        let before = self.intent.leaving.get(name).cloned().unwrap_or_default();
        let mut after = Placed::clone(&before);
        edit(&mut after);
        self.update_loads(&before, &after, self.task_reservation(name));
        self.set_leaving(index, name, after);
    }

    /// Stores a placement in the intent. The rollout stops waiting for unplaced slots.
    fn store_placement(&mut self, index: u64, name: &Name, placed: Placed, leaving: Placed, surge: &SlotSet) {
        let surge = slots::intersection(surge, &slots::union_all(placed.values()));
        let held = slots::union_all(placed.values().chain(leaving.values()));
        self.set_placed(index, name, placed);
        self.set_leaving(index, name, leaving);

        let Some(rollout) = self
            .intent
            .services
            .get(name)
            .and_then(|service| service.rollout.as_ref())
        else {
            return;
        };
        let mut updated = Rollout {
            surge,
            ..rollout.clone()
        };
        for group in &mut updated.pending {
            group.slots = slots::intersection(&group.slots, &held);
        }
        crate::volumes::replica_files::drop_unused_templates(&self.intent, name, &mut updated.pending);
        if updated != *rollout
            && let Some(service) = self.intent_mut(index).services.get_mut(name)
        {
            service.rollout = Some(updated);
        }
    }

    /// Takes a service's tasks away, and forgets those that have ended.
    pub(super) fn unplace(&mut self, index: u64, name: &Name) {
        let per_task = self.task_reservation(name);
        for placed in self.placed_and_leaving(name) {
            self.update_loads(&placed, &Placed::new(), per_task);
        }
        self.set_placed(index, name, Placed::new());
        self.set_leaving(index, name, Placed::new());
        self.intent_mut(index).jobs.remove(name);
    }
}
