//! Places slots (replicas) on the nodes that have their data, before ordinary placement fills in the others.
//!
//! The *register* in the Raft log lists the *copies* of each volume, one for each node, and the slots that use them. A
//! slot goes to the copy that lists it. A slot without one may adopt a copy that something else has made, such as the
//! same service under an earlier name. If that node cannot run the slot, the policy `stay` makes it
//! wait, and `move` lets it start without its data.
//!
//! A slot's *data location* is the node whose copy lists it as a user.
//!
//! | the slot has | `move` | `stay` |
//! |---|---|---|
//! | a data location that can run it | goes there | goes there |
//! | a data location that cannot | goes elsewhere, and the service names the copy | waits, and says why |
//! | the same, during a move or with an `outdated` copy | waits | waits |
//! | a data location that lacks a volume which another node has unused | goes there | waits |
//! | no data location, but another service or a container has made a copy | goes there | goes there |
//! | no data location, and more unused copies than slots | takes one | waits for `netctl volume use` |
//! | no data location, and only an `unconfirmed` copy | ignores it | waits for `netctl volume use` |
//!
//! An `unconfirmed` copy does count if the service's constraints allow no other node, since a confined worker then
//! gains no task by its claim. A copy attracts one new slot of a service. Further replicas spread, and each gets its
//! node's volume of that name. A rebalance never moves a slot away from its recorded data.
//!
//! The copy of a bind attracts a new slot only with `stay`. The node with most of the slot's mounts then comes
//! first, and next a copy of a service that may be this one under an earlier name. If that leaves the choice open, the
//! slot waits until the user adds a constraint.
//!
//! The submodules refine these rules. With `stay`, a slot that no copy lists goes to its own recorded
//! files, or else to those of its predecessor, and avoids the nodes on which another stack writes to its sources. Of
//! several predecessors, the one with most of the slot's sources counts, and then one with its program or paths.
//!
//! Changes that the user has not aimed at a service, such as a node's new role or outage, or a node's report about
//! files, do not place that service again if a replica would be driven off its files. A task that still waits to start
//! leaves a drained node at once, so that the end of its wait does not start the slot on two nodes.

mod new_volumes;
mod recorded;
mod sibling_copies;
mod updates;
mod waits;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    Intent, Name, NodeId,
    data_sharing::{Program, Relation},
    intent::{Placed, Service, SlotSet, slots},
    register::{CopyState, VolumeCopy},
    spec::Mode,
};

use self::{
    recorded::{RecordedData, nodes_of_other_stacks},
    sibling_copies::nodes_of_sharers,
    waits::Wait,
};
use super::{
    mounts::{contains_slot, copies, hostname, is_bind, is_moving, is_tracked, old_and_new_mounts, slot_mounts},
    notices,
    scope::{DataMount, stays, stays_with_all},
};
use crate::placement::{CandidateNode, Filter, NodeCheck, PlacementRequest};

/// No node has this id, so placement finds a node for each slot that is listed under it.
pub(crate) const NOWHERE: NodeId = NodeId(0);

/// The part of a service's placement that its data decides.
#[derive(Debug, Default)]
pub(crate) struct Seeded {
    pub(crate) placed: Placed,
    /// Slots that must get no other node.
    pub(crate) waiting: SlotSet,
    /// Why the first of them waits.
    pub(crate) problem: Option<String>,
    /// Slots that must not go on running on their old node while they move, since it lacks their new data.
    pub(crate) stop_at_once: SlotSet,
    /// The nodes on which another stack writes to the same sources, or which may have the files of a waiting slot.
    /// New slots go there only if no other node takes them.
    pub(crate) shunned: BTreeSet<NodeId>,
}

/// A slot that the service is to have.
struct Slot {
    number: u32,
    mounts: Vec<DataMount>,
    /// Its node so far.
    current_node: Option<NodeId>,
}

/// One node's copy of a volume or a bind mount.
#[derive(Clone, Copy)]
struct DataLocation<'a> {
    node: NodeId,
    volume: &'a str,
    copy: &'a VolumeCopy,
}

/// How likely a service is the renamed form of a copy's user, the most likely case first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RenameLikelihood {
    RemovedOrReplaced,
    /// While a stack is renamed, its old services still exist, and no annotation names them.
    SameProgram,
    Unrelated,
}

/// The order in which slots are placed. Those that stay where they are go first: one that comes to a node must not
/// push out one that runs there.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SlotPriority {
    RunsOnItsData,
    RunsWithoutData,
    GoesToItsData,
    New,
}

/// Orders the copies that a slot could adopt, field by field. The lowest is the best, and `false` sorts first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AdoptionRank {
    is_unconfirmed: bool,
    is_unused: bool,
    /// Unrelated services share single mounts, such as certificates or a directory for backups. Only the node on
    /// which this service ran under an earlier name has all of them.
    mounts_on_node: Reverse<usize>,
    rename_likelihood: Option<RenameLikelihood>,
    is_bind: bool,
    has_obstacle: bool,
}

/// Builds the [`Seeded`] placement of one service, slot by slot.
struct Seeder<'a> {
    intent: &'a Intent,
    name: &'a Name,
    service: &'a Service,
    before: &'a Placed,
    hosts: &'a [CandidateNode<'a>],
    check: NodeCheck<'a>,
    recorded: RecordedData<'a>,
    /// The copies that this service's slots have got so far.
    taken: BTreeSet<(&'a str, NodeId)>,
    seeded: Seeded,
}

/// Places the service's slots by their data. `before` is its present placement, and `hosts` is sorted by id.
///
/// Returns `None` if the log knows none of the service's data.
pub(crate) fn place_by_data(
    intent: &Intent,
    service: &Service,
    before: &Placed,
    hosts: &[CandidateNode<'_>],
    request: &PlacementRequest<'_>,
) -> Option<Seeded> {
    if service.spec.mode == Mode::Global {
        return None;
    }
    let sharers = if before.is_empty() {
        nodes_of_sharers(intent, request.service, &service.spec)
    } else {
        BTreeSet::new()
    };
    let knows_data = !intent.register().volumes.is_empty() || !intent.fields.cluster.replica_files.is_empty();
    if !knows_data && sharers.is_empty() {
        return None;
    }
    let recorded = RecordedData::read(intent, request.service, service);
    if !is_tracked(intent, request.service, &service.spec) && !recorded.has_own_files() {
        return None;
    }

    let wanted = wanted_slots(intent, service, before, request);
    let has_local_data = wanted
        .iter()
        .flat_map(|slot| &slot.mounts)
        .flat_map(|mount| copies(intent, &mount.source))
        .any(|(_, copy)| copy.state != CopyState::Unbound);
    let has_new_slot = wanted.iter().any(|slot| slot.current_node.is_none());
    let mut shunned = if has_new_slot {
        nodes_of_other_stacks(intent, request.service, &service.spec)
    } else {
        BTreeSet::new()
    };
    if !has_local_data && !sharers.is_subset(&shunned) {
        shunned.extend(hosts.iter().map(|host| host.id).filter(|id| !sharers.contains(id)));
    }
    if !has_local_data && shunned.is_empty() && !wanted.iter().any(|slot| recorded.concerns(slot)) {
        return None;
    }

    let mut seeder = Seeder {
        intent,
        name: request.service,
        service,
        before,
        hosts,
        check: NodeCheck::new(request),
        taken: BTreeSet::new(),
        recorded,
        seeded: Seeded {
            shunned,
            ..Seeded::default()
        },
    };

    let mut queue = Vec::from_iter(wanted.iter().map(|slot| (slot, seeder.own_copy(slot))));
    queue.sort_by_key(|(slot, location)| match (location, slot.current_node) {
        (Some(location), Some(node)) if location.node == node => SlotPriority::RunsOnItsData,
        (None, Some(_)) => SlotPriority::RunsWithoutData,
        (Some(_), _) => SlotPriority::GoesToItsData,
        (None, None) => SlotPriority::New,
    });
    for (slot, location) in queue {
        seeder.place_slot(slot, location);
    }

    // Ordinary placement must not give a waiting slot's files to another slot.
    for slot in wanted.iter().filter(|slot| seeder.seeded.waiting.contains(slot.number)) {
        seeder
            .seeded
            .shunned
            .extend(seeder.recorded.nodes_of_predecessors(slot));
    }
    Some(seeder.seeded)
}

/// Chooses the service's slot numbers: the lowest of those that run or have data, then new ones. So a slot keeps its
/// number while it waits, and scaling down and up brings the same slots back.
fn wanted_slots(intent: &Intent, service: &Service, before: &Placed, request: &PlacementRequest<'_>) -> Vec<Slot> {
    let mounts = |slot| old_and_new_mounts(intent, request.service, service, slot);
    let node_by_slot = BTreeMap::from_iter(
        before
            .iter()
            .flat_map(|(node, all)| all.iter().map(|slot| (slot, *node))),
    );

    let mut known = BTreeSet::from_iter(node_by_slot.keys().copied());
    for (volume, record) in &intent.register().volumes {
        let users = record
            .copies
            .values()
            .filter_map(|copy| copy.users.get(request.service))
            .flatten();
        known.extend(users.filter(|slot| mounts(**slot).iter().any(|mount| mount.source == *volume)));
    }

    let mut known = slots::minus(&known.into_iter().collect(), &request.ended);
    let known = slots::take_lowest(&mut known, request.replicas);
    let new = slots::lowest_free(&slots::union(&known, &request.ended), request.replicas - known.len());
    slots::union(&known, &new)
        .iter()
        .map(|number| Slot {
            number,
            mounts: mounts(number),
            current_node: node_by_slot.get(&number).copied(),
        })
        .collect()
}

impl<'a> Seeder<'a> {
    fn copies_of(&self, slot: &'a Slot) -> impl Iterator<Item = DataLocation<'a>> + use<'a> {
        let intent = self.intent;
        slot.mounts.iter().flat_map(move |mount| {
            let volume = mount.source.as_str();
            copies(intent, volume).map(move |(node, copy)| DataLocation { node, volume, copy })
        })
    }

    /// Returns a copy that lists the slot as a user. If several nodes have one, the slot's current node is preferred.
    fn own_copy(&self, slot: &'a Slot) -> Option<DataLocation<'a>> {
        let own = self
            .copies_of(slot)
            .filter(|location| contains_slot(&location.copy.users, self.name, slot.number))
            .filter(|location| !self.is_superseded(slot, location) && !self.is_kept_for_global_task(slot, location));
        own.min_by_key(|location| Some(location.node) != slot.current_node)
    }

    fn place_slot(&mut self, slot: &'a Slot, location: Option<DataLocation<'a>>) {
        let node = if let Some(dispute) = notices::describe_dispute(self.intent, self.name, slot.number, &slot.mounts) {
            Err(Wait::Dispute(dispute))
        } else if let Some(node) = self.stay_while_contested(slot) {
            node
        } else if let Some(location) = location {
            self.place_at(slot, &location)
        } else if let Some(node) = self.follow_new_volume(slot) {
            if node.as_ref().ok() != slot.current_node.as_ref() {
                self.stop_at_once(slot);
            }
            node
        } else {
            self.place_by_record(slot).unwrap_or_else(|| self.adopt_copy(slot))
        };

        let set = match node {
            Ok(node) => {
                self.taken
                    .extend(slot.mounts.iter().map(|mount| (mount.source.as_str(), node)));
                let node = self.time_move(slot, node);
                self.seeded.placed.entry(node).or_default()
            }
            Err(wait) => {
                self.stop_if_data_is_elsewhere(slot);
                if self.seeded.problem.is_none() {
                    let why = self.describe_wait(slot, wait);
                    self.seeded.problem = Some(format!("{}.{} {why}", self.name, slot.number));
                }
                &mut self.seeded.waiting
            }
        };
        *set = slots::union(set, &SlotSet(vec![(slot.number, slot.number)]));
    }

    /// Returns the node for a slot whose data is at `location`, or the reason why it must wait.
    fn place_at(&self, slot: &'a Slot, location: &DataLocation<'a>) -> Result<NodeId, Wait<'a>> {
        let Some(filter) = self.obstacle(location.node) else {
            return self.check_volumes_together(slot, location);
        };
        // The node is not lost, so even a slot that may move does not start without its data.
        if let Filter::Outage(outage) = filter {
            return Err(Wait::Outage(location.node, outage));
        }

        // A move leaves an unfinished or outdated copy on another node, where ordinary placement might put the slot.
        // So it waits under every policy.
        let was_moved = self
            .copies_of(slot)
            .any(|other| other.copy.state == CopyState::Outdated || is_moving(self.intent, other.volume, other.node));
        if was_moved || stays(self.intent, &self.service.spec) {
            return Err(Wait::CopyOutOfReach(*location, filter));
        }
        Ok(self.usable_current_node(slot))
    }

    /// Makes a slot that stays with its data wait if its volumes are split over nodes. It would otherwise get an
    /// empty volume at `location`, while another node has unused files for it.
    fn check_volumes_together(&self, slot: &'a Slot, location: &DataLocation<'a>) -> Result<NodeId, Wait<'a>> {
        if !stays(self.intent, &self.service.spec) {
            return Ok(location.node);
        }

        let elsewhere = self
            .copies_of(slot)
            .filter(|other| other.copy.state == CopyState::Current && !is_bind(other.volume))
            .filter(|other| !self.is_in_use(other.copy))
            .filter(|other| copies(self.intent, other.volume).all(|(node, _)| node != location.node))
            .filter(|other| !self.will_follow(slot, other.volume, location.node))
            .find(|other| self.is_adoptable(other));
        let Some(other) = elsewhere else {
            return Ok(location.node);
        };

        Err(Wait::SplitVolumes { own: *location, other })
    }

    fn is_in_use(&self, copy: &VolumeCopy) -> bool {
        copy.users.keys().any(|user| self.intent.services.contains_key(user))
    }

    /// Finds the node for a slot that has not run on its volumes yet, by a copy that another service or a plain
    /// container has made. The error says why the slot must wait.
    fn adopt_copy(&self, slot: &'a Slot) -> Result<NodeId, Wait<'a>> {
        let present = self.usable_current_node(slot);
        if present != NOWHERE && self.may_have_data_on(slot, present) {
            return Ok(present);
        }

        self.adopt_first(slot, &self.adoptable_copies(slot))
    }

    /// Sends a slot to the first of the `adoptable` copies, unless the user has to choose between them.
    fn adopt_first(&self, slot: &'a Slot, adoptable: &[DataLocation<'a>]) -> Result<NodeId, Wait<'a>> {
        let present = self.usable_current_node(slot);
        let Some(best) = adoptable.first() else {
            return Ok(present);
        };
        self.check_binds_are_unambiguous(slot, best.node, adoptable)?;

        let alternatives = Vec::from_iter(adoptable.iter().filter(|location| location.volume == best.volume));
        self.check_volume_is_unambiguous(slot, &alternatives)?;

        // An unconfirmed copy counts only if no other node is allowed, so an untrusted worker gains no task by a claim.
        let is_confirmed = best.copy.state == CopyState::Current
            || self
                .hosts
                .iter()
                .all(|host| host.id == best.node || !self.check.is_within_constraints(host));
        let is_ambiguous = best.copy.users.is_empty() && alternatives.len() > self.slots_sharing(slot, best.volume);
        let needs_choice = !is_confirmed || is_ambiguous;
        if needs_choice && stays(self.intent, &self.service.spec) {
            let hosts = Vec::from_iter(
                alternatives
                    .iter()
                    .map(|location| hostname(self.intent, location.node, location.copy)),
            );
            return Err(Wait::UnchosenCopy {
                volume: best.volume,
                hosts,
            });
        }
        if is_confirmed {
            self.place_at(slot, best)
        } else {
            Ok(present)
        }
    }

    /// Whether a slot that runs on `node` may have data there. If its task mounts volumes already, the register may
    /// just not have recorded them yet.
    fn may_have_data_on(&self, slot: &'a Slot, node: NodeId) -> bool {
        let (running_spec, _generation) = self.service.template(slot.number);
        let running_mounts = slot_mounts(self.intent, self.name, running_spec, slot.number);
        let may_have_mounted = !running_mounts.is_empty() && !self.gets_first_data_mounts(slot, node);
        may_have_mounted || self.copies_of(slot).any(|location| location.node == node)
    }

    /// Returns the copies that a slot without its own could adopt, the best one first.
    fn adoptable_copies(&self, slot: &'a Slot) -> Vec<DataLocation<'a>> {
        let mut adoptable = Vec::from_iter(self.copies_of(slot).filter(|location| self.is_adoptable(location)));
        self.narrow_adoptable(slot, &mut adoptable);

        // Old logs were ranked without `mounts_on_node` and `rename_likelihood`, and must replay alike. So these two
        // count only where the policy covers all data, which it never does in those logs.
        let covers_all_data = stays_with_all(self.intent, &self.service.spec);
        let copies_by_node = count_by_node(&adoptable);

        adoptable.sort_by_cached_key(|location| {
            let mounts_on_node = if covers_all_data {
                copies_by_node[&location.node]
            } else {
                0
            };
            AdoptionRank {
                is_unconfirmed: location.copy.state != CopyState::Current,
                is_unused: location.copy.users.is_empty(),
                mounts_on_node: Reverse(mounts_on_node),
                rename_likelihood: covers_all_data.then(|| self.rename_likelihood(location)),
                is_bind: is_bind(location.volume),
                has_obstacle: self.obstacle(location.node).is_some(),
            }
        });
        adoptable
    }

    /// The closest relation between this service and the users of a copy.
    fn rename_likelihood(&self, location: &DataLocation<'_>) -> RenameLikelihood {
        let spec = &self.service.spec;
        let replaced = Relation::Replaces.read(spec);
        let of_users = location
            .copy
            .users
            .keys()
            .map(|user| match self.intent.services.get(user) {
                None => RenameLikelihood::RemovedOrReplaced,
                Some(_) if replaced.contains(user) => RenameLikelihood::RemovedOrReplaced,
                Some(other) if Program::of(&other.spec) == Program::of(spec) => RenameLikelihood::SameProgram,
                Some(_) => RenameLikelihood::Unrelated,
            });
        of_users.min().unwrap_or(RenameLikelihood::Unrelated)
    }

    /// Fails unless `node` is the clear choice for each bind that this service may have used under an earlier name.
    fn check_binds_are_unambiguous(
        &self,
        slot: &Slot,
        node: NodeId,
        adoptable: &[DataLocation<'a>],
    ) -> Result<(), Wait<'a>> {
        let mut by_path: BTreeMap<&str, Vec<&DataLocation<'a>>> = BTreeMap::new();
        for location in adoptable {
            if is_bind(location.volume) && self.rename_likelihood(location) != RenameLikelihood::Unrelated {
                by_path.entry(location.volume).or_default().push(location);
            }
        }

        let copies_by_node = count_by_node(adoptable);
        for (path, candidates) in by_path {
            let slots = self.slots_sharing(slot, path);
            let is_on_node = candidates.iter().any(|location| location.node == node);
            let equally_good = candidates
                .iter()
                .filter(|location| copies_by_node[&location.node] == copies_by_node[&node]);
            if !is_on_node || equally_good.count() > slots {
                return Err(self.ask_for_constraint(path, &candidates, slots));
            }
        }
        Ok(())
    }

    /// Returns how many slots mount `volume`: one if its name contains the slot's number, otherwise all.
    fn slots_sharing(&self, slot: &Slot, volume: &str) -> usize {
        let next_slot_mounts = slot_mounts(self.intent, self.name, &self.service.spec, slot.number + 1);
        if next_slot_mounts.iter().any(|mount| mount.source == volume) {
            self.service.spec.replicas as usize
        } else {
            1
        }
    }

    /// Whether a slot of this service that has no data yet may be sent to this copy.
    fn is_adoptable(&self, location: &DataLocation<'a>) -> bool {
        // A service whose constraints keep it off a node does not mean that node's copy.
        let is_allowed = match self.host(location.node) {
            Some(host) => self.check.is_within_constraints(host),
            None => self.service.spec.placement.constraints.is_empty(),
        };
        if !is_allowed || !matches!(location.copy.state, CopyState::Current | CopyState::Unconfirmed) {
            return false;
        }

        // Every node may have a bind's path, so only a task's use of it is a sign of data. No command
        // forgets a bind, so a slot would wait for a removed node for ever.
        let bind_has_data = stays_with_all(self.intent, &self.service.spec)
            && !location.copy.users.is_empty()
            && self.intent.nodes.contains_key(&location.node);
        if is_bind(location.volume) && !bind_has_data {
            return false;
        }

        // A copy attracts one slot. Further replicas spread, as on Swarm.
        !self.taken.contains(&(location.volume, location.node))
            && !matches!(self.obstacle(location.node), Some(Filter::Apart(_) | Filter::HostPorts))
    }

    /// Returns the slot's current node if it can stay there, and otherwise [`NOWHERE`].
    fn usable_current_node(&self, slot: &Slot) -> NodeId {
        slot.current_node
            .filter(|node| self.obstacle(*node).is_none())
            .unwrap_or(NOWHERE)
    }

    fn host(&self, node: NodeId) -> Option<&'a CandidateNode<'a>> {
        self.hosts
            .get(self.hosts.binary_search_by_key(&node, |host| host.id).ok()?)
    }

    /// Why a node cannot have one more slot.
    fn obstacle(&self, node: NodeId) -> Option<Filter> {
        let count = |placed: &Placed| placed.get(&node).map_or(0, SlotSet::len);
        match self.host(node) {
            Some(host) => self
                .check
                .obstacle(host, count(self.before), count(&self.seeded.placed) + 1),
            None => Some(Filter::Health),
        }
    }
}

fn count_by_node(locations: &[DataLocation<'_>]) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for location in locations {
        *counts.entry(location.node).or_default() += 1;
    }
    counts
}
