//! Placements after a command, recomputed only where it can have changed them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use model::{
    Name, NodeId, PublishMode, Shared,
    intent::{Placed, Rollout, Service, SlotSet},
    spec::{Mode, Resources},
};

use super::{Applied, CommandRefusal, State, graceful_move};
use crate::fault_injection::{self, Mutant};
use crate::placement::{
    self, CandidateNode, NodeBoard, NodeLoad, OtherService, PlacementPlan, PlacementRequest, slots,
};
use crate::volumes::{self, Seeded};

/// A global service's surge slot on node `n` is `SURGE_OF_NODE + n`: its slots are the nodes' numbers.
pub const SURGE_OF_NODE: u32 = 1_000_000_000;

struct PlacementOutcome {
    /// The service is now on a node that it was not on before.
    gained: bool,
    /// Number of slots that moved to another node.
    moved: u32,
}

impl State {
    /// Describes every node as a candidate for this service, in id order. `beside` holds its slots that take capacity
    /// regardless of this placement: separately placed ones and leaving ones. Walks each map once, so a million tasks
    /// cost a few thousand steps.
    pub(super) fn hosts(
        &self,
        name: &Name,
        own: [&Placed; 2],
        beside: &Placed,
        each: Resources,
    ) -> Vec<CandidateNode<'_>> {
        let mut own = own.map(|placed| placed.iter().peekable());
        let mut loads = self.loads.iter().peekable();
        let nodes = self.intent.nodes.iter();
        nodes
            .map(|(id, node)| {
                while loads.next_if(|l| l.0 < id).is_some() {}
                let mut others = loads.next_if(|l| l.0 == id).map_or(NodeLoad::default(), |l| *l.1);
                for placed in &mut own {
                    while placed.next_if(|p| p.0 < id).is_some() {}
                    others.sub(placed.next_if(|p| p.0 == id).map_or(0, |p| p.1.len()), each);
                }
                others.add(beside.get(id).map_or(0, SlotSet::len), each);
                CandidateNode {
                    id: *id,
                    node,
                    others,
                    avoid: self.avoids(name, *id),
                }
            })
            .collect()
    }

    fn other<'a>(&'a self, name: &'a Name) -> OtherService<'a> {
        OtherService {
            name,
            exists: self.intent.services.contains_key(name),
            placed: self.intent.placements.get(name).map(|p| &**p),
        }
    }

    pub(super) fn request<'a>(&'a self, name: &'a Name, service: &'a Service) -> PlacementRequest<'a> {
        let spec = &service.spec;
        let mut ask = PlacementRequest::new(name, &spec.placement, spec.replicas);
        ask.limits = spec.limits;
        ask.add_engines(&self.intent, spec);
        ask.mode = spec.mode;
        for (node, fields) in &self.intent.fields.nodes {
            if let Some(outage) = fields.outage.filter(|outage| outage.affects(spec)) {
                ask.outages.insert(*node, outage);
            }
        }
        if !spec.has_tasks() {
            // There is nothing that netd could start: an orchestrator attaches the endpoints.
            (ask.mode, ask.replicas) = (Mode::Replicated, 0);
        }
        let others = |names: &'a [Name]| names.iter().map(|n| self.other(n)).collect();
        ask.near = others(&spec.placement.near);
        ask.apart = others(&spec.placement.apart);
        ask.after = others(&spec.placement.after);
        self.limit_job(&mut ask, spec);
        if spec.has_tasks() {
            self.host_ports(&mut ask, service);
        }
        ask
    }

    /// Ports that each task holds on its node, and the nodes on which other services hold one of them.
    fn host_ports(&self, ask: &mut PlacementRequest<'_>, service: &Service) {
        for place in service
            .published()
            .places()
            .filter(|place| place.mode == PublishMode::Host)
        {
            let key = place.key();
            for (who, _) in self.holders_of(place).filter(|(who, _)| *who != ask.service) {
                let maps = [self.intent.placements.get(who), self.intent.leaving.get(who)];
                for node in maps.into_iter().flatten().flat_map(|p| p.keys()) {
                    ask.taken.entry(*node).or_default().insert(key.clone());
                }
            }
            ask.host_ports.insert(key);
        }
    }

    /// Recomputes one service's placement. Returns whether it gained nodes.
    pub(super) fn place(&mut self, index: u64, name: &Name) -> bool {
        self.place_by(index, name, placement::place).gained
    }

    /// Places one service with `how`. Surge slots are placed separately. A slot that moves off a live node also keeps
    /// running there for now.
    fn place_by(
        &mut self,
        index: u64,
        name: &Name,
        how: impl FnOnce(&Placed, &[CandidateNode<'_>], &PlacementRequest<'_>) -> PlacementPlan,
    ) -> PlacementOutcome {
        self.evict_ended(index, name);
        let whole = self.intent.placements.get(name).cloned().unwrap_or_default();
        // Ended slots stay where they are.
        let (mut before, ended) = (whole.clone(), self.ended_slots(name));
        let pinned = match ended.is_empty() {
            true => Placed::new(),
            false => graceful_move::take(&mut before, &ended),
        };
        let left = self.intent.leaving.get(name).cloned().unwrap_or_default();
        let Some(service) = self.intent.services.get(name) else {
            let gained = false;
            return PlacementOutcome { gained, moved: 0 };
        };
        let ask = self.request(name, service);
        let open = service.rollout.as_ref().filter(|r| r.is_open());
        let asked_for = open.map(|r| r.surge.clone()).unwrap_or_default();
        // After a switch between replicated and global, some have numbers outside the surge range.
        let high = SlotSet(vec![(SURGE_OF_NODE, u32::MAX)]);
        let mut surge = match ask.mode {
            Mode::Replicated => slots::minus(&asked_for, &high),
            Mode::Global => slots::common(&asked_for, &high),
        };
        let alive = |id: &NodeId| self.intent.nodes.get(id).is_some_and(|n| !n.down);
        let mut placed = graceful_move::with_homeless(&before, &left, alive);
        let mut extra = graceful_move::take(&mut placed, &asked_for);
        let mut extra = graceful_move::take(&mut extra, &surge);
        if ask.mode == Mode::Replicated {
            graceful_move::promote(&mut placed, &mut extra, ask.replicas);
        }
        surge = slots::minus(&surge, &slots::all(placed.values()));
        let each = service.spec.placement.reserve;
        let own = [&*before, &*left];
        let mut beside = graceful_move::apart(&left, &placed);
        graceful_move::join(&mut beside, extra.clone());
        let hosts = self.hosts(name, own, &beside, each);
        let (plan, problem) = match volumes::seed(&self.intent, service, &placed, &hosts, &ask) {
            Some(seeded) => place_beside_data(seeded, &hosts, &ask),
            None => {
                let plan = how(&placed, &hosts, &ask);
                let problem = placement::problem(&plan, &ask);
                (plan, problem)
            }
        };
        let moved = plan.moves.iter().filter(|m| m.to.is_some_and(|to| to != m.from));
        let moved = moved.map(|m| m.slots.len()).sum();
        // A global service's slot has no other node that it could wait for.
        let missing = match ask.mode {
            Mode::Replicated => plan.unplaced,
            Mode::Global => 0,
        };
        let mut placed = plan.placed;
        // A job's slot does not wait for its successor: both would do the work.
        let going = |placed: &Placed| match service.spec.job.is_some() || fault_injection::on(Mutant::CutMoved) {
            true => BTreeMap::new(),
            false => {
                let apart = slots::minus(&asked_for, &slots::all(placed.values()));
                graceful_move::leaving(&before, &left, placed, &apart, missing, alive)
            }
        };
        if !surge.is_empty() {
            let mut all = placed.clone();
            graceful_move::join(&mut all, extra.clone());
            let hosts = self.hosts(name, own, &going(&all), each);
            match ask.mode {
                Mode::Replicated => place_surge(&mut placed, extra, &surge, &hosts, &ask),
                Mode::Global => place_fixed(&mut placed, &extra, &surge, &hosts, &ask),
            }
            if volumes::has_data_mounts(&self.intent, name, &service.spec) {
                // It would serve clients from an empty volume. Without it, the update goes on stop-first.
                let lacks_data = |slot: &u32| {
                    let mut nodes = placed.iter().filter(|(_, slots)| slots.contains(*slot));
                    nodes.any(|(node, _)| !volumes::has_data_for_surge(&self.intent, name, service, *slot, *node))
                };
                let useless = surge.iter().filter(lacks_data).collect();
                graceful_move::take(&mut placed, &useless);
            }
        }
        if fault_injection::on(Mutant::PlaceTwice)
            && let Some(slots) = placed.values().next().cloned()
            && let Some(last) = placed.values_mut().next_back()
        {
            *last = slots;
        }
        let leaving = going(&placed);
        graceful_move::join(&mut placed, pinned);
        let gained = placed.keys().any(|id| !whole.contains_key(id));
        let said = service.problem != problem;
        self.count(&whole, &placed, each);
        self.count(&left, &leaving, each);
        self.keep_placed(index, name, placed, leaving, &surge);
        if said && let Some(s) = self.change(index).services.get_mut(name) {
            s.problem = problem;
        }
        PlacementOutcome { gained, moved }
    }

    /// Removes unwanted surge slots, as far as the service has enough slots without them.
    pub(super) fn drop_surge(&mut self, index: u64, name: &Name, mut dropped: SlotSet) {
        let Some(service) = self.intent.services.get(name) else {
            return;
        };
        let before = self.intent.placements.get(name).cloned().unwrap_or_default();
        let surge = service.rollout.as_ref().map(|r| r.surge.clone()).unwrap_or_default();
        let others = slots::minus(&slots::minus(&slots::all(before.values()), &surge), &dropped);
        let others = slots::union(&others, &self.ended_slots(name));
        if service.spec.mode == Mode::Replicated {
            let missing = service.spec.replicas.saturating_sub(others.len());
            let kept = slots::take_lowest(&mut graceful_move::promotable(&dropped), missing);
            dropped = slots::minus(&dropped, &kept);
        }
        let mut placed = (*before).clone();
        graceful_move::take(&mut placed, &dropped);
        self.count(&before, &placed, self.reserve(name));
        // Also stop a moving surge slot on its old node, or it would return as a regular slot.
        let before = self.intent.leaving.get(name).cloned().unwrap_or_default();
        let mut left = (*before).clone();
        graceful_move::take(&mut left, &dropped);
        self.count(&before, &left, self.reserve(name));
        graceful_move::put(self, index, |i| &i.placements, |i| &mut i.placements, name, placed);
        graceful_move::put(self, index, |i| &i.leaving, |i| &mut i.leaving, name, left);
    }

    /// Stores a placement in the intent. The rollout stops waiting for unplaced slots.
    fn keep_placed(&mut self, index: u64, name: &Name, placed: Placed, leaving: Placed, surge: &SlotSet) {
        let surge = slots::common(surge, &slots::all(placed.values()));
        let there = slots::all(placed.values().chain(leaving.values()));
        graceful_move::put(self, index, |i| &i.placements, |i| &mut i.placements, name, placed);
        graceful_move::put(self, index, |i| &i.leaving, |i| &mut i.leaving, name, leaving);
        let Some(rollout) = self.intent.services.get(name).and_then(|s| s.rollout.as_ref()) else {
            return;
        };
        let mut now = Rollout {
            surge,
            ..rollout.clone()
        };
        for p in &mut now.pending {
            p.slots = slots::common(&p.slots, &there);
        }
        now.pending.retain(|p| !p.slots.is_empty());
        if now != *rollout
            && let Some(s) = self.change(index).services.get_mut(name)
        {
            s.rollout = Some(now);
        }
    }

    /// Recomputes the placement of these services, then of those that depend on them.
    pub(super) fn place_all(&mut self, index: u64, names: impl IntoIterator<Item = Name>) {
        self.in_turn(names, |state, name| state.place(index, name));
    }

    /// Calls `place` for each service, and for the dependants of any that gains nodes.
    fn in_turn(&mut self, names: impl IntoIterator<Item = Name>, mut place: impl FnMut(&mut State, &Name) -> bool) {
        let mut queue: VecDeque<Name> = names.into_iter().collect();
        // Computed once, when a service first gains a node.
        let mut follow: Option<Vec<Name>> = None;
        // Terminates, because each gain reduces what a service lacks.
        while let Some(name) = queue.pop_front() {
            if !place(self, &name) {
                continue;
            }
            let follow = follow.get_or_insert_with(|| {
                let follows = |(_, s): &(&Name, &Service)| {
                    !s.spec.placement.near.is_empty() || !s.spec.placement.after.is_empty()
                };
                let services = self.intent.services.iter().filter(follows);
                services.map(|(n, _)| n.clone()).collect()
            });
            let waits = follow.iter().filter(|n| {
                self.intent.services.get(*n).is_some_and(|s| {
                    let p = &s.spec.placement;
                    s.problem.is_some() && (p.near.contains(&name) || p.after.contains(&name))
                })
            });
            let waits: Vec<Name> = waits.filter(|n| !queue.contains(n)).cloned().collect();
            queue.extend(waits);
        }
    }

    /// Services affected by a change of this node: those on it, and those with unplaced slots.
    pub(super) fn around(&self, node: NodeId) -> Vec<Name> {
        let both = self.intent.placements.iter().chain(&self.intent.leaving);
        let there: BTreeSet<Name> = both
            .filter(|(_, p)| p.contains_key(&node))
            .map(|(name, _)| name.clone())
            .collect();
        let short = self.short();
        let more = short.into_iter().filter(|n| !there.contains(n));
        there.iter().cloned().chain(more).collect()
    }

    /// After a node changes, moves the slots that it may no longer keep and retries unplaced ones.
    pub(super) fn place_around(&mut self, index: u64, node: NodeId) {
        let names = self.around(node);
        if self.intent.nodes.get(&node).is_some_and(|n| !n.down) {
            return self.place_all(index, names);
        }
        // The lost slots are known, so hundreds of services can share one board instead of each scanning all nodes.
        let mut board = None;
        self.in_turn(names, |state, name| {
            let drawn = board.get_or_insert_with(|| NodeBoard::new(&state.intent.nodes, &state.loads));
            state.refill(index, name, drawn).unwrap_or_else(|| {
                // Full placement does not update the board.
                board = None;
                state.place(index, name)
            })
        });
    }

    /// Retries unplaced slots after a node's resources were freed.
    pub(super) fn place_waiting(&mut self, index: u64) {
        let services = self.intent.services.iter().filter(|(_, s)| s.problem.is_some());
        let names: Vec<Name> = services.map(|(name, _)| name.clone()).collect();
        self.place_all(index, names);
    }

    /// Retries unplaced slots, and places global services.
    pub(super) fn place_missing(&mut self, index: u64) {
        let short = self.short();
        self.place_all(index, short);
    }

    fn short(&self) -> Vec<Name> {
        let services = self.intent.services.iter();
        services
            .filter(|(_, s)| s.problem.is_some() || s.spec.mode == Mode::Global)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Moves at most `budget` running slots to where a fresh placement would put them.
    pub(super) fn rebalance(&mut self, index: u64, name: &Name, budget: u32) -> Result<Applied, CommandRefusal> {
        if self.service(name)?.spec.job.is_some() {
            return Err(CommandRefusal::invalid(
                format!("{name} is a job: a task that moved would lose its work"),
                format!("netctl service ps {name}"),
            ));
        }
        let how = |before: &Placed, hosts: &[CandidateNode<'_>], ask: &PlacementRequest<'_>| {
            placement::rebalance(before, hosts, ask, budget)
        };
        Ok(Applied::Moved(self.place_by(index, name, how).moved))
    }

    /// The resources that each task of a service reserves.
    pub(super) fn reserve(&self, name: &Name) -> Resources {
        let service = self.intent.services.get(name);
        service.map(|s| s.spec.placement.reserve).unwrap_or_default()
    }

    /// Updates the load of each node for a service's new placement.
    pub(super) fn count(&mut self, before: &Placed, now: &Placed, each: Resources) {
        let changed: BTreeSet<&NodeId> = before
            .iter()
            .filter(|(id, slots)| now.get(id).map(SlotSet::len) != Some(slots.len()))
            .map(|(id, _)| id)
            .chain(now.keys().filter(|id| !before.contains_key(id)))
            .collect();
        for id in changed {
            let load = self.loads.entry(*id).or_default();
            load.sub(before.get(id).map_or(0, SlotSet::len), each);
            load.add(now.get(id).map_or(0, SlotSet::len), each);
            if load.tasks == 0 {
                self.loads.remove(id);
            }
        }
    }

    /// A service's placed slots and its leaving slots.
    fn there(&self, name: &Name) -> Vec<Shared<Placed>> {
        let maps = [&self.intent.placements, &self.intent.leaving];
        maps.into_iter().filter_map(|m| m.get(name).cloned()).collect()
    }

    /// Updates node loads when a service's reservation per task changes.
    pub(super) fn weigh(&mut self, name: &Name, old: Resources, new: Resources) {
        if old == new {
            return;
        }
        let nothing = Placed::new();
        for placed in self.there(name) {
            self.count(&placed, &nothing, old);
            self.count(&nothing, &placed, new);
        }
    }

    /// Takes a service's tasks away, and forgets those that have ended.
    pub(super) fn unplace(&mut self, index: u64, name: &Name) {
        let (each, nothing) = (self.reserve(name), Placed::new);
        for placed in self.there(name) {
            self.count(&placed, &nothing(), each);
        }
        graceful_move::put(self, index, |i| &i.placements, |i| &mut i.placements, name, nothing());
        graceful_move::put(self, index, |i| &i.leaving, |i| &mut i.leaving, name, nothing());
        self.change(index).jobs.remove(name);
    }

    /// Rebuilds the derived fields after reading a snapshot.
    pub(super) fn derive(&mut self) {
        self.loads.clear();
        let intent = self.intent();
        for (name, placed) in intent.placements.iter().chain(&intent.leaving) {
            self.count(&Placed::new(), placed, self.reserve(name));
        }
        self.port_ranges.clear();
        self.ports.clear();
        for (name, service) in &intent.services {
            self.hold_ranges(name, &service.spec.fields.port_ranges);
            for port in service.ports.values() {
                self.hold_port(name, &port.spec);
            }
        }
    }
}

/// Places the slots that have no home. Not even a rebalance moves the others. Also returns the service's problem.
fn place_beside_data(
    seeded: Seeded,
    hosts: &[CandidateNode<'_>],
    ask: &PlacementRequest<'_>,
) -> (PlacementPlan, Option<String>) {
    let mut ask = ask.clone();
    ask.replicas -= seeded.waiting.len();
    let mut plan = placement::place(&seeded.placed, hosts, &ask);
    plan.moves.retain(|moved| moved.from != volumes::NOWHERE);
    plan.wanted += seeded.waiting.len();
    let problems = Vec::from_iter(seeded.problem.into_iter().chain(placement::problem(&plan, &ask)));
    plan.unplaced += seeded.waiting.len();
    (plan, (!problems.is_empty()).then(|| problems.join("; ")))
}

/// Places a replicated service's surge slots by the service's own rules. Existing ones (`extra`) stay, unless they lost
/// their node. Omits slots that fit nowhere.
fn place_surge(
    placed: &mut Placed,
    extra: Placed,
    surge: &SlotSet,
    hosts: &[CandidateNode<'_>],
    ask: &PlacementRequest<'_>,
) {
    let main = slots::all(placed.values());
    let mut before = placed.clone();
    graceful_move::join(&mut before, extra);
    let had = slots::all(before.values());
    let new = slots::minus(surge, &had);
    let mut ask = ask.clone();
    ask.replicas = had.len().saturating_add(new.len());
    let mut plan = placement::place(&before, hosts, &ask).placed;
    // New slots get the lowest free numbers, but still count as surge.
    let got = slots::minus(&slots::all(plan.values()), &had);
    let named: BTreeMap<u32, u32> = got.iter().zip(new.iter()).collect();
    for set in plan.values_mut() {
        let more = slots::minus(set, &had);
        let more: SlotSet = more.iter().filter_map(|s| named.get(&s).copied()).collect();
        *set = slots::union(&slots::minus(&slots::common(set, &had), &main), &more);
    }
    // Adding surge slots never moves regular ones.
    graceful_move::join(placed, plan);
}

/// Places a global service's surge slots, each on the node that its number encodes. `extra` holds the existing ones.
fn place_fixed(
    placed: &mut Placed,
    extra: &Placed,
    surge: &SlotSet,
    hosts: &[CandidateNode<'_>],
    ask: &PlacementRequest<'_>,
) {
    for slot in surge.iter() {
        let node = NodeId(u64::from(slot.saturating_sub(SURGE_OF_NODE)));
        let at = hosts.binary_search_by_key(&node, |h| h.id);
        let want = placed.get(&node).map_or(0, SlotSet::len) + 1;
        let had = match extra.get(&node).is_some_and(|s| s.contains(slot)) {
            true => want,
            false => want - 1,
        };
        let host = at.ok().and_then(|at| hosts.get(at));
        if host.is_some_and(|h| placement::may_have(h, ask, had, want)) {
            let set = placed.entry(node).or_default();
            *set = slots::union(set, &SlotSet(vec![(slot, slot)]));
        }
    }
}
