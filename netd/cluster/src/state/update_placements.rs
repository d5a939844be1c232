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

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque, btree_map},
    iter::Peekable,
};

use model::{
    Name, NodeId, PublishMode, Shared,
    intent::{Placed, Rollout, Service, SlotSet},
    spec::{Mode, Resources},
    task_data::is_unnamed_volume,
};

use super::{Applied, CommandRefusal, State, graceful_move};
use crate::fault_injection::{self, Mutant};
use crate::placement::{self, CandidateNode, NodeBoard, OtherService, PlacementPlan, PlacementRequest, slots};
use crate::volumes::{
    self, Seeded,
    replica_files::{has_record, writes_files},
};

/// A global service's surge slot on node `n` is `GLOBAL_SURGE_BASE + n`, since its regular slot there is `n`.
pub const GLOBAL_SURGE_BASE: u32 = 1_000_000_000;

#[derive(Default)]
struct PlacementOutcome {
    /// The service is now on a node that it was not on before.
    gained: bool,
    /// Number of slots that moved to another node.
    moved: u32,
}

/// The inputs that the steps of one service's placement share.
struct PlacementRun<'a> {
    state: &'a State,
    service: &'a Service,
    request: PlacementRequest<'a>,
    /// The placement so far, without the ended slots.
    before: &'a Placed,
    was_leaving: &'a Placed,
    /// The surge slots that an open rollout asks for.
    requested_surge: SlotSet,
}

/// The result of a [`PlacementRun`].
struct NewPlacement {
    placed: Placed,
    leaving: Placed,
    surge: SlotSet,
    problem: Option<String>,
    moved: u32,
}

impl PlacementRun<'_> {
    /// Places the regular slots with `planner`, and then the surge slots beside them.
    fn compute(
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
        let (plan, problem) = match volumes::place_by_data(&self.state.intent, self.service, &regular, &hosts, request)
        {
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

        let leaving = self.leaving_slots(&placed, missing);
        NewPlacement {
            placed,
            leaving,
            surge,
            problem,
            moved,
        }
    }

    /// The requested surge slots whose numbers fit the mode. After a switch between replicated and global, some do not.
    fn surge_for_mode(&self) -> SlotSet {
        let global_range = SlotSet(vec![(GLOBAL_SURGE_BASE, u32::MAX)]);
        match self.request.mode {
            Mode::Replicated => slots::minus(&self.requested_surge, &global_range),
            Mode::Global => slots::intersection(&self.requested_surge, &global_range),
        }
    }

    /// Adds the `surge` slots to `placed`, which lacks `missing` regular slots. `existing` has those with a node.
    fn add_surge(&self, placed: &mut Placed, existing: Placed, surge: &SlotSet, missing: u32) {
        let mut with_existing = placed.clone();
        graceful_move::merge_into(&mut with_existing, existing.clone());
        let hosts = self.candidates(&self.leaving_slots(&with_existing, missing));

        match self.request.mode {
            Mode::Replicated => place_surge(placed, existing, surge, &hosts, &self.request),
            Mode::Global => place_global_surge(placed, &existing, surge, &hosts, &self.request),
        }
    }

    /// Removes surge slots that would serve clients from an empty volume. Without them, the update goes on stop-first.
    fn drop_surge_without_data(&self, placed: &mut Placed, surge: &SlotSet) {
        let intent = &self.state.intent;
        let name = self.request.service;
        if volumes::must_stop_first(intent, name, self.service) {
            graceful_move::extract_slots(placed, surge);
            return;
        }
        if !volumes::has_data_mounts(intent, name, &self.service.spec) {
            return;
        }

        let without_data = surge
            .iter()
            .filter(|slot| {
                let mut nodes = placed.iter().filter(|(_, slots)| slots.contains(*slot));
                nodes.any(|(node, _)| !volumes::has_data_for_surge(intent, name, self.service, *slot, *node))
            })
            .collect();
        graceful_move::extract_slots(placed, &without_data);
    }

    /// The slots that keep running on their old nodes if the placement becomes `placed`, which lacks `missing` slots.
    fn leaving_slots(&self, placed: &Placed, missing: u32) -> Placed {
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
    fn candidates(&self, fixed: &Placed) -> Vec<CandidateNode<'_>> {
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

/// Advances an iterator over a map by node to `id`, and returns that node's value if it has one. Successive calls
/// must ask for ascending ids.
fn seek<'a, T>(entries: &mut Peekable<btree_map::Iter<'a, NodeId, T>>, id: &NodeId) -> Option<&'a T> {
    while entries.next_if(|(other, _)| *other < id).is_some() {}
    entries.next_if(|(other, _)| *other == id).map(|(_, value)| value)
}

impl State {
    /// Describes every node as a candidate for this service, in id order. Each has its whole load, which includes
    /// the service's own tasks.
    pub(super) fn candidate_nodes(&self, name: &Name) -> Vec<CandidateNode<'_>> {
        let mut loads = self.loads.iter().peekable();
        let nodes = self.intent.nodes.iter();
        nodes
            .map(|(id, node)| CandidateNode {
                id: *id,
                node,
                others: seek(&mut loads, id).copied().unwrap_or_default(),
                avoid: self.avoids(name, *id),
            })
            .collect()
    }

    fn other_service<'a>(&'a self, name: &'a Name) -> OtherService<'a> {
        OtherService {
            name,
            exists: self.intent.services.contains_key(name),
            placed: self.intent.placements.get(name).map(|placed| &**placed),
        }
    }

    pub(super) fn placement_request<'a>(&'a self, name: &'a Name, service: &'a Service) -> PlacementRequest<'a> {
        let spec = &service.spec;
        let mut request = PlacementRequest::new(name, &spec.placement, spec.replicas);
        request.limits = spec.limits;
        request.add_engines(&self.intent, spec);
        request.mode = spec.mode;
        request.spread_ignores_full_nodes = model::format::of(&self.intent) < model::Release(0, 6);

        for (node, fields) in &self.intent.fields.nodes {
            if let Some(outage) = fields.outage.filter(|outage| outage.affects(spec)) {
                request.outages.insert(*node, outage);
            }
        }
        if !spec.has_tasks() {
            // There is nothing that netd could start: an orchestrator attaches the endpoints.
            request.mode = Mode::Replicated;
            request.replicas = 0;
        }

        let others = |names: &'a [Name]| names.iter().map(|name| self.other_service(name)).collect();
        request.near = others(&spec.placement.near);
        request.apart = others(&spec.placement.apart);
        request.after = others(&spec.placement.after);

        self.apply_job_rules(&mut request, spec);
        if spec.has_tasks() {
            self.add_host_ports(&mut request, service);
        }
        request
    }

    /// Adds the ports that each task holds on its node, and the nodes on which other services hold one of them.
    fn add_host_ports(&self, request: &mut PlacementRequest<'_>, service: &Service) {
        for ports in service
            .published()
            .places()
            .filter(|ports| ports.mode == PublishMode::Host)
        {
            let key = ports.key();
            for (holder, _) in self.holders_of(ports).filter(|(holder, _)| *holder != request.service) {
                let maps = [self.intent.placements.get(holder), self.intent.leaving.get(holder)];
                for node in maps.into_iter().flatten().flat_map(|placed| placed.keys()) {
                    request.taken.entry(*node).or_default().insert(key.clone());
                }
            }
            request.host_ports.insert(key);
        }
    }

    /// Recomputes one service's placement. Returns whether it gained nodes.
    pub(super) fn place(&mut self, index: u64, name: &Name) -> bool {
        self.place_by(index, name, placement::place).gained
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
        updated.pending.retain(|group| !group.slots.is_empty());
        if updated != *rollout
            && let Some(service) = self.intent_mut(index).services.get_mut(name)
        {
            service.rollout = Some(updated);
        }
    }

    /// Recomputes the placement of these services, then of those that depend on them.
    pub(super) fn place_all(&mut self, index: u64, names: impl IntoIterator<Item = Name>) {
        self.place_with_dependants(names, |state, name| state.place(index, name));
    }

    /// Calls `place` for each service, and for the dependants of any that gains nodes.
    fn place_with_dependants(
        &mut self,
        names: impl IntoIterator<Item = Name>,
        mut place: impl FnMut(&mut State, &Name) -> bool,
    ) {
        let mut queue: VecDeque<Name> = names.into_iter().collect();
        // Computed once, when a service first gains a node.
        let mut dependants: Option<Vec<Name>> = None;

        // Terminates, because each gain reduces what a service lacks.
        while let Some(name) = queue.pop_front() {
            if !place(self, &name) {
                continue;
            }

            for dependant in dependants
                .get_or_insert_with(|| self.services_with_dependencies())
                .iter()
            {
                if self.waits_for(dependant, &name) && !queue.contains(dependant) {
                    queue.push_back(dependant.clone());
                }
            }
        }
    }

    fn services_with_dependencies(&self) -> Vec<Name> {
        self.services_where(|service| {
            !service.spec.placement.near.is_empty() || !service.spec.placement.after.is_empty()
        })
    }

    /// Whether `dependant` has unplaced slots, and must be near or after `other`.
    fn waits_for(&self, dependant: &Name, other: &Name) -> bool {
        self.intent.services.get(dependant).is_some_and(|service| {
            let rules = &service.spec.placement;
            service.problem.is_some() && (rules.near.contains(other) || rules.after.contains(other))
        })
    }

    fn services_where(&self, predicate: impl Fn(&Service) -> bool) -> Vec<Name> {
        self.intent
            .services
            .iter()
            .filter(|(_, service)| predicate(service))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The services that a change of this node affects: first those on it, then those that may want a slot there.
    pub(super) fn services_affected_by(&self, node: NodeId) -> Vec<Name> {
        let placements = self.intent.placements.iter().chain(&self.intent.leaving);
        let on_node: BTreeSet<Name> = placements
            .filter(|(_, placed)| placed.contains_key(&node))
            .map(|(name, _)| name.clone())
            .collect();
        let others = self
            .waiting_or_global_services()
            .into_iter()
            .filter(|name| !on_node.contains(name));
        on_node.iter().cloned().chain(others).collect()
    }

    /// After a node changes, moves the slots that it may no longer keep and retries unplaced ones.
    pub(super) fn place_after_node_change(&mut self, index: u64, node: NodeId) {
        let names = self.services_affected_by(node);
        if self.intent.nodes.get(&node).is_some_and(|node| !node.down) {
            return self.place_all(index, names);
        }

        // The lost slots are known, so hundreds of services can share one board instead of each scanning all nodes.
        let mut board = None;
        self.place_with_dependants(names, |state, name| {
            let current = board.get_or_insert_with(|| NodeBoard::new(&state.intent.nodes, &state.loads));
            state.refill(index, name, current).unwrap_or_else(|| {
                // Full placement does not update the board.
                board = None;
                state.place(index, name)
            })
        });
    }

    /// Like [`State::place_after_node_change`], for a new role or host name, both of which constraints can name.
    ///
    /// Release 0.4 places nothing then, and all managers must apply a command alike.
    pub(super) fn place_after_role_or_name_change(&mut self, index: u64, node: NodeId) {
        if has_record(&self.intent) {
            self.place_sparing_files(index, self.services_affected_by(node));
        } else if model::format::of(&self.intent) >= model::Release(0, 5) {
            self.place_after_node_change(index, node);
        }
    }

    /// Like [`State::place_all`], for the events on which release 0.4 placed nothing. From format 6 on, these drive no
    /// replica off its files.
    pub(super) fn place_sparing_files(&mut self, index: u64, names: impl IntoIterator<Item = Name>) {
        self.place_with_dependants(names, |state, name| {
            let is_spared = has_record(&state.intent) && state.would_be_driven_off_files(name);
            !is_spared && state.place(index, name)
        });
    }

    /// Whether a replica writes files on a node that its constraints now exclude. Whoever demotes a manager does not
    /// mean to restart a database on an empty volume, so such a service is left alone.
    fn would_be_driven_off_files(&self, name: &Name) -> bool {
        let intent = &*self.intent;
        let (Some(service), Some(placed)) = (intent.services.get(name), intent.placements.get(name)) else {
            return false;
        };
        let has_files = volumes::templates(service)
            .any(|spec| writes_files(intent, name, spec) || spec.run().mounts.iter().any(is_unnamed_volume));
        if !has_files || service.spec.mode == Mode::Global {
            return false;
        }

        let request = self.placement_request(name, service);
        let check = placement::NodeCheck::new(&request);
        placed.keys().any(|&id| {
            intent.nodes.get(&id).is_some_and(|node| {
                let host = CandidateNode {
                    id,
                    node,
                    others: self.load(id),
                    avoid: false,
                };
                !check.is_within_constraints(&host)
            })
        })
    }

    /// Retries unplaced slots after a node's resources were freed.
    pub(super) fn place_waiting(&mut self, index: u64) {
        self.place_all(index, self.waiting_services());
    }

    pub(super) fn waiting_services(&self) -> Vec<Name> {
        self.services_where(|service| service.problem.is_some())
    }

    /// Retries unplaced slots, and places global services.
    pub(super) fn place_missing(&mut self, index: u64) {
        self.place_all(index, self.waiting_or_global_services());
    }

    pub(super) fn waiting_or_global_services(&self) -> Vec<Name> {
        self.services_where(|service| service.problem.is_some() || service.spec.mode == Mode::Global)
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

    /// The resources that each task of a service reserves.
    pub(super) fn task_reservation(&self, name: &Name) -> Resources {
        let service = self.intent.services.get(name);
        service
            .map(|service| service.spec.placement.reserve)
            .unwrap_or_default()
    }

    /// Updates the load of each node for a service's new placement.
    pub(super) fn update_loads(&mut self, before: &Placed, after: &Placed, per_task: Resources) {
        let changed: BTreeSet<&NodeId> = before
            .iter()
            .filter(|(id, slots)| after.get(id).map(SlotSet::len) != Some(slots.len()))
            .map(|(id, _)| id)
            .chain(after.keys().filter(|id| !before.contains_key(id)))
            .collect();
        for id in changed {
            let load = self.loads.entry(*id).or_default();
            load.sub(before.get(id).map_or(0, SlotSet::len), per_task);
            load.add(after.get(id).map_or(0, SlotSet::len), per_task);
            if load.tasks == 0 {
                self.loads.remove(id);
            }
        }
    }

    /// A service's placed slots and its leaving slots.
    fn placed_and_leaving(&self, name: &Name) -> Vec<Shared<Placed>> {
        let maps = [&self.intent.placements, &self.intent.leaving];
        maps.into_iter().filter_map(|map| map.get(name).cloned()).collect()
    }

    /// Updates node loads when a service's reservation per task changes.
    pub(super) fn change_reservation(&mut self, name: &Name, old: Resources, new: Resources) {
        if old == new {
            return;
        }
        let nothing = Placed::new();
        for placed in self.placed_and_leaving(name) {
            self.update_loads(&placed, &nothing, old);
            self.update_loads(&nothing, &placed, new);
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

    /// Rebuilds the derived fields after reading a snapshot.
    pub(super) fn rebuild_derived(&mut self) {
        self.loads.clear();
        let intent = self.intent();
        for (name, placed) in intent.placements.iter().chain(&intent.leaving) {
            self.update_loads(&Placed::new(), placed, self.task_reservation(name));
        }

        self.port_ranges.clear();
        self.ports.clear();
        for (name, service) in &intent.services {
            self.hold_ports_of(name, service);
        }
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
    let mut plan = place_off_shunned_nodes(&seeded, hosts, &request)
        .unwrap_or_else(|| placement::place(&seeded.placed, hosts, &request));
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

/// Places the new slots away from the files of other stacks. Returns `None` if there are no such files, or if a slot
/// would then have no node.
fn place_off_shunned_nodes(
    seeded: &Seeded,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) -> Option<PlacementPlan> {
    if seeded.shunned.is_empty() {
        return None;
    }

    let mut hosts = hosts.to_vec();
    for host in &mut hosts {
        host.avoid |= seeded.shunned.contains(&host.id);
    }
    let plan = placement::place(&seeded.placed, &hosts, request);
    (plan.unplaced == 0).then_some(plan)
}

/// Places a replicated service's surge slots by the service's own rules. The `existing` ones stay, unless
/// they lost their node. Omits slots that fit nowhere.
fn place_surge(
    placed: &mut Placed,
    existing: Placed,
    surge: &SlotSet,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) {
    let regular = slots::union_all(placed.values());
    let mut before = placed.clone();
    graceful_move::merge_into(&mut before, existing);
    let old_slots = slots::union_all(before.values());
    let new = slots::minus(surge, &old_slots);

    let mut request = request.clone();
    request.replicas = old_slots.len().saturating_add(new.len());
    let mut plan = placement::place(&before, hosts, &request).placed;

    // `place` gave the new slots the lowest free numbers. Renumber them to the requested ones.
    let added = slots::minus(&slots::union_all(plan.values()), &old_slots);
    let renumbering: BTreeMap<u32, u32> = added.iter().zip(new.iter()).collect();
    for on_node in plan.values_mut() {
        let old_surge = slots::minus(&slots::intersection(on_node, &old_slots), &regular);
        let new_surge: SlotSet = slots::minus(on_node, &old_slots)
            .iter()
            .filter_map(|slot| renumbering.get(&slot).copied())
            .collect();
        *on_node = slots::union(&old_surge, &new_surge);
    }

    // Adding surge slots never moves regular ones.
    graceful_move::merge_into(placed, plan);
}

/// Places a global service's surge slots, each on the node that its number encodes.
/// `existing` holds those that were placed before.
fn place_global_surge(
    placed: &mut Placed,
    existing: &Placed,
    surge: &SlotSet,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) {
    for slot in surge.iter() {
        let node = NodeId(u64::from(slot.saturating_sub(GLOBAL_SURGE_BASE)));
        let Ok(position) = hosts.binary_search_by_key(&node, |host| host.id) else {
            continue;
        };

        let others = placed.get(&node).map_or(0, SlotSet::len);
        let exists = existing.get(&node).is_some_and(|slots| slots.contains(slot));
        if placement::may_have(&hosts[position], request, others + u32::from(exists), others + 1) {
            let on_node = placed.entry(node).or_default();
            *on_node = slots::union(on_node, &SlotSet(vec![(slot, slot)]));
        }
    }
}
