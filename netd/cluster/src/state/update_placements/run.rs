//! Computes one service's new placement, without changing the state.

use model::{
    NodeId,
    intent::{Placed, Service, SlotSet, slots},
    spec::Mode,
};
use netd_util::fault_injection::{self, Mutant};

use super::request::seek;
use crate::{
    placement::{self, CandidateNode, PlacementPlan, PlacementRequest},
    state::{State, graceful_move},
    volumes::{self, Seeded},
};

/// The inputs that the steps of one service's placement share.
pub(super) struct PlacementRun<'a> {
    pub(super) state: &'a State,
    pub(super) service: &'a Service,
    pub(super) request: PlacementRequest<'a>,
    /// The placement so far, without the ended slots.
    pub(super) before: &'a Placed,
    pub(super) was_leaving: &'a Placed,
    /// The surge slots that an open rollout asks for.
    pub(super) requested_surge: SlotSet,
}

/// The result of a [`PlacementRun`].
pub(super) struct NewPlacement {
    pub(super) placed: Placed,
    pub(super) leaving: Placed,
    pub(super) surge: SlotSet,
    pub(super) problem: Option<String>,
    pub(super) moved: u32,
}

impl PlacementRun<'_> {
    /// Places the regular slots with `planner`, and then the surge slots beside them.
    pub(super) fn compute(
        &self,
        planner: impl FnOnce(&Placed, &[CandidateNode<'_>], &PlacementRequest<'_>) -> PlacementPlan,
    ) -> NewPlacement {
        let request = &self.request;

        // Separate the existing surge slots from the regular ones.
        let surge = self.surge_for_mode();
        let mut regular = graceful_move::restore_unplaced(self.before, self.was_leaving, |id| self.is_alive(id));
        let mut any_surge = graceful_move::extract_slots(&mut regular, &self.requested_surge);
        let mut existing_surge = graceful_move::extract_slots(&mut any_surge, &surge);
        if request.mode == Mode::Replicated {
            graceful_move::promote_surge(&mut regular, &mut existing_surge, request.replicas);
        }
        let surge = slots::minus(&surge, &slots::union_all(regular.values()));

        let mut fixed = graceful_move::moving_elsewhere(self.was_leaving, &regular);
        graceful_move::merge_into(&mut fixed, existing_surge.clone());
        let hosts = self.candidates(&fixed);
        let seeded = volumes::place_by_data(&self.state.intent, self.service, &regular, &hosts, request);
        let stop_at_once = seeded
            .as_ref()
            .map(|seeded| seeded.stop_at_once.clone())
            .unwrap_or_default();
        let (plan, problem) = match seeded {
            Some(seeded) => place_beside_data(seeded, &hosts, request),
            None => {
                let plan = planner(&regular, &hosts, request);
                let problem = placement::describe_problem(&plan, request);
                (plan, problem)
            }
        };

        let moved = plan
            .moves
            .iter()
            .filter(|step| step.to.is_some_and(|to| to != step.from))
            .map(|step| step.slots.len())
            .sum();
        // A global service's slot has no other node that it could wait for.
        let missing = match request.mode {
            Mode::Replicated => plan.unplaced,
            Mode::Global => 0,
        };

        let mut placed = plan.placed;
        if !surge.is_empty() {
            self.add_surge(&mut placed, existing_surge, &surge, missing);
            self.drop_surge_without_data(&mut placed, &surge);
        }
        if fault_injection::on(Mutant::PlaceTwice)
            && let Some(slots) = placed.values().next().cloned()
            && let Some(last) = placed.values_mut().next_back()
        {
            *last = slots;
        }

        let mut leaving = self.leaving_slots(&placed, missing);
        graceful_move::extract_slots(&mut leaving, &stop_at_once);
        NewPlacement {
            placed,
            leaving,
            surge,
            problem,
            moved,
        }
    }

    /// The slots that keep running on their old nodes if the placement becomes `placed`, which lacks `missing` slots.
    pub(super) fn leaving_slots(&self, placed: &Placed, missing: u32) -> Placed {
        // A job's slot does not wait for its successor: both would do the work.
        if self.service.spec.job.is_some() || fault_injection::on(Mutant::CutMoved) {
            return Placed::new();
        }

        let unplaced_surge = slots::minus(&self.requested_surge, &slots::union_all(placed.values()));
        graceful_move::leaving_slots(self.before, self.was_leaving, placed, &unplaced_surge, missing, |id| {
            self.is_alive(id)
        })
    }

    /// Describes every node as a candidate for this placement, in id order.
    ///
    /// The service's own slots, placed and leaving, are taken out of each node's load. The `fixed` ones are added,
    /// since they take capacity whatever this placement decides. Each map is walked once, so a million tasks cost a
    /// few thousand steps.
    pub(super) fn candidates(&self, fixed: &Placed) -> Vec<CandidateNode<'_>> {
        let per_task = self.service.spec.placement.reserve;
        let mut own = [self.before, self.was_leaving].map(|placed| placed.iter().peekable());

        let mut hosts = self.state.candidate_nodes(self.request.service);
        for host in &mut hosts {
            for placed in &mut own {
                host.others
                    .sub(seek(placed, &host.id).map_or(0, SlotSet::len), per_task);
            }
            host.others.add(fixed.get(&host.id).map_or(0, SlotSet::len), per_task);
        }
        hosts
    }

    fn is_alive(&self, id: &NodeId) -> bool {
        self.state.intent.nodes.get(id).is_some_and(|node| !node.down)
    }
}

/// Completes a placement in which the slots with data are already on the nodes that have it. Not even a rebalance
/// moves those. Also returns the service's problem.
fn place_beside_data(
    seeded: Seeded,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) -> (PlacementPlan, Option<String>) {
    let mut request = request.clone();
    request.replicas -= seeded.waiting.len();
    let mut plan = place_off_shunned_nodes(&seeded, hosts, &request);
    plan.moves.retain(|moved| moved.from != volumes::NOWHERE);
    plan.wanted += seeded.waiting.len();

    let problems = Vec::from_iter(
        seeded
            .problem
            .into_iter()
            .chain(placement::describe_problem(&plan, &request)),
    );
    plan.unplaced += seeded.waiting.len();
    (plan, (!problems.is_empty()).then(|| problems.join("; ")))
}

/// Places the new slots away from the files of other stacks and of waiting slots, as far as the other nodes have room.
fn place_off_shunned_nodes(
    seeded: &Seeded,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) -> PlacementPlan {
    if seeded.shunned.is_empty() {
        return placement::place(&seeded.placed, hosts, request);
    }

    let mut preferred_hosts = hosts.to_vec();
    for host in &mut preferred_hosts {
        host.avoid |= seeded.shunned.contains(&host.id);
    }
    let preferred = placement::place(&seeded.placed, &preferred_hosts, request);
    if preferred.unplaced == 0 {
        return preferred;
    }

    // The slots that found no room start from their former nodes again, so that they keep their numbers.
    let (done, failed): (Vec<_>, Vec<_>) = preferred.moves.into_iter().partition(|moved| moved.to.is_some());
    let mut placed = preferred.placed;
    for moved in failed {
        let on_node = placed.entry(moved.from).or_default();
        *on_node = slots::union(on_node, &moved.slots);
    }

    let mut plan = placement::place(&placed, hosts, request);
    plan.moves.extend(done);
    plan.moves.sort_by_key(|moved| moved.slots.iter().next());
    plan
}
