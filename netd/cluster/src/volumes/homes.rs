//! Puts slots on the nodes that have their data, their homes, before placement fills in the others.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    Intent, Name, NodeId,
    data_sharing::{Program, Relation},
    intent::{Availability, Placed, Service, SlotSet},
    register::{CopyState, VolumeCopy},
};

use super::{
    mounts::{copies, hostname, is_bind, is_moving, is_tracked, lists, of_slot, old_and_new},
    notices,
    scope::{DataMount, stays, stays_with_all},
    unnamed::{has_unnamed, unnamed_of_slot},
};
use crate::placement::{CandidateNode, Filter, NodeCheck, PlacementRequest, slots};

/// No node has this id, so placement finds a node for each slot that is listed under it.
pub(crate) const NOWHERE: NodeId = NodeId(0);

/// The placement to begin with.
#[derive(Debug, Default)]
pub(crate) struct Seeded {
    pub(crate) placed: Placed,
    /// Slots that must get no other node.
    pub(crate) waiting: SlotSet,
    /// Why the first of them waits.
    pub(crate) problem: Option<String>,
}

/// A slot that the service is to have.
struct Slot {
    number: u32,
    mounts: Vec<DataMount>,
    /// Its node so far.
    at: Option<NodeId>,
}

struct Home<'a> {
    node: NodeId,
    volume: &'a str,
    copy: &'a VolumeCopy,
}

/// How likely a service is the renamed form of a copy's user, the most likely case first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kinship {
    RemovedOrReplaced,
    /// While a stack is renamed, its old services still exist, and no annotation names them.
    SameProgram,
    Unrelated,
}

struct Seeder<'a> {
    intent: &'a Intent,
    name: &'a Name,
    service: &'a Service,
    before: &'a Placed,
    hosts: &'a [CandidateNode<'a>],
    check: NodeCheck<'a>,
    /// The copies that this service's slots have got so far.
    taken: BTreeSet<(&'a str, NodeId)>,
    seeded: Seeded,
}

/// Returns `None` if the register knows none of the service's data.
pub(crate) fn seed(
    intent: &Intent,
    service: &Service,
    before: &Placed,
    hosts: &[CandidateNode<'_>],
    ask: &PlacementRequest<'_>,
) -> Option<Seeded> {
    if intent.register().volumes.is_empty() || !is_tracked(intent, ask.service, &service.spec) {
        return None;
    }
    let wanted = wanted_slots(intent, service, before, ask);
    let mounts = wanted.iter().flat_map(|slot| &slot.mounts);
    mounts
        .flat_map(|mount| copies(intent, &mount.source))
        .find(|(_, copy)| copy.state != CopyState::Unbound)?;
    let mut seeder = Seeder {
        intent,
        name: ask.service,
        service,
        before,
        hosts,
        check: NodeCheck::new(ask),
        taken: BTreeSet::new(),
        seeded: Seeded::default(),
    };
    let mut turns = Vec::from_iter(wanted.iter().map(|slot| (slot, seeder.home(slot))));
    // A slot that comes to a node must not push out one that runs there.
    turns.sort_by_key(|(slot, home)| match (home, slot.at) {
        (Some(home), Some(at)) if home.node == at => 0,
        (None, Some(_)) => 1,
        (Some(_), _) => 2,
        (None, None) => 3,
    });
    for (slot, home) in turns {
        seeder.settle(slot, home);
    }
    Some(seeder.seeded)
}

/// The lowest of the slots that run or have data. So a slot keeps its number while it waits, and scaling down and up
/// brings the same slots back.
fn wanted_slots(intent: &Intent, service: &Service, before: &Placed, ask: &PlacementRequest<'_>) -> Vec<Slot> {
    let mounts = |slot| old_and_new(intent, ask.service, service, slot);
    let at = BTreeMap::from_iter(
        before
            .iter()
            .flat_map(|(node, all)| all.iter().map(|slot| (slot, *node))),
    );
    let mut known = BTreeSet::from_iter(at.keys().copied());
    for (volume, record) in &intent.register().volumes {
        let users = record
            .copies
            .values()
            .filter_map(|copy| copy.users.get(ask.service))
            .flatten();
        known.extend(users.filter(|slot| mounts(**slot).iter().any(|mount| mount.source == *volume)));
    }
    let mut known = slots::minus(&known.into_iter().collect(), &ask.ended);
    let known = slots::take_lowest(&mut known, ask.replicas);
    let new = slots::lowest_free(&slots::union(&known, &ask.ended), ask.replicas - known.len());
    let slot = |number| Slot {
        number,
        mounts: mounts(number),
        at: at.get(&number).copied(),
    };
    slots::union(&known, &new).iter().map(slot).collect()
}

impl<'a> Seeder<'a> {
    fn copies_of(&self, slot: &'a Slot) -> impl Iterator<Item = Home<'a>> + use<'a> {
        let intent = self.intent;
        slot.mounts.iter().flat_map(move |mount| {
            let volume = mount.source.as_str();
            copies(intent, volume).map(move |(node, copy)| Home { node, volume, copy })
        })
    }

    /// If its volumes are on several nodes, the slot stays with those that it has.
    fn home(&self, slot: &'a Slot) -> Option<Home<'a>> {
        let own = self
            .copies_of(slot)
            .filter(|home| lists(&home.copy.users, self.name, slot.number));
        own.min_by_key(|home| Some(home.node) != slot.at)
    }

    fn settle(&mut self, slot: &'a Slot, home: Option<Home<'a>>) {
        let node = match (
            notices::dispute(self.intent, self.name, slot.number, &slot.mounts),
            home,
        ) {
            (Some(dispute), _) => Err(dispute),
            (None, Some(home)) => self.go_to(slot, &home),
            (None, None) => self.find_home(slot),
        };
        let set = match node {
            Ok(node) => {
                self.taken
                    .extend(slot.mounts.iter().map(|mount| (mount.source.as_str(), node)));
                self.seeded.placed.entry(node).or_default()
            }
            Err(why) => {
                self.seeded
                    .problem
                    .get_or_insert(format!("{}.{} {why}", self.name, slot.number));
                &mut self.seeded.waiting
            }
        };
        *set = slots::union(set, &SlotSet(vec![(slot.number, slot.number)]));
    }

    /// The error says why the slot waits.
    fn go_to(&self, slot: &'a Slot, home: &Home<'_>) -> Result<NodeId, String> {
        let Some(filter) = self.obstacle(home.node) else {
            return self.check_together(slot, home);
        };
        // The node is not lost, so even a slot that may move does not start without its data.
        if let Filter::Outage(outage) = filter {
            return Err(crate::outage::describe_wait(self.intent, home.node, outage));
        }
        // The slot must not come to rest on the other end of a move.
        let was_moved = self
            .copies_of(slot)
            .any(|other| other.copy.state == CopyState::Outdated || is_moving(self.intent, other.volume, other.node));
        if was_moved || stays(self.intent, &self.service.spec) {
            return Err(self.explain(slot, home, filter));
        }
        Ok(self.present_node(slot))
    }

    /// A slot that stays with its data must not get an empty volume beside another one, while a node has files for it.
    fn check_together(&self, slot: &'a Slot, home: &Home<'_>) -> Result<NodeId, String> {
        let is_apart = |other: &Home<'a>| {
            other.copy.state == CopyState::Current
                && !is_bind(other.volume)
                && other
                    .copy
                    .users
                    .keys()
                    .all(|user| !self.intent.services.contains_key(user))
                && copies(self.intent, other.volume).all(|(node, _)| node != home.node)
                && self.is_open(other)
        };
        let Some(other) = self
            .copies_of(slot)
            .find(is_apart)
            .filter(|_| stays(self.intent, &self.service.spec))
        else {
            return Ok(home.node);
        };
        let (volume, there, here) = (
            other.volume,
            hostname(self.intent, other.node, other.copy),
            hostname(self.intent, home.node, home.copy),
        );
        Err(format!(
            "waits, since its volume {} is on {here}, and {volume} on {there}; to join them: netctl volume move {volume} {here} --from {there}; \
             to start without it: netctl volume rm {volume} --node {there} --forget",
            home.volume
        ))
    }

    /// For a slot that has not run on its volumes yet: a copy that another service, or a plain container, has made.
    fn find_home(&self, slot: &'a Slot) -> Result<NodeId, String> {
        let present = self.present_node(slot);
        // A task that runs on its volumes may have data there which the register lacks.
        let had = of_slot(
            self.intent,
            self.name,
            self.service.template(slot.number).0,
            slot.number,
        );
        if present != NOWHERE && (!had.is_empty() || self.copies_of(slot).any(|home| home.node == present)) {
            return Ok(present);
        }
        let open = self.open_copies(slot);
        let Some(best) = open.first() else {
            return Ok(present);
        };
        self.check_binds_are_unambiguous(slot, best.node, &open)?;

        let rivals = Vec::from_iter(open.iter().filter(|home| home.volume == best.volume));
        let is_confirmed = best.copy.state == CopyState::Current
            || self
                .hosts
                .iter()
                .all(|host| host.id == best.node || !self.check.is_within_constraints(host));
        let is_clear = !best.copy.users.is_empty() || rivals.len() <= self.slots_sharing(slot, best.volume);
        if !(is_confirmed && is_clear) && stays(self.intent, &self.service.spec) {
            let hosts = Vec::from_iter(rivals.iter().map(|home| hostname(self.intent, home.node, home.copy)));
            return Err(notices::choice(best.volume, &hosts));
        }
        if is_confirmed {
            self.go_to(slot, best)
        } else {
            Ok(present)
        }
    }

    /// The copies that could attract a slot without a home, the best one first.
    fn open_copies(&self, slot: &'a Slot) -> Vec<Home<'a>> {
        let mut open = Vec::from_iter(self.copies_of(slot).filter(|home| self.is_open(home)));

        // The released policies must rank as they always have, because their logs are replayed.
        let is_stay_all = stays_with_all(self.intent, &self.service.spec);
        let copies_by_node = count_by_node(&open);

        // Unrelated services share single mounts, such as certificates or a directory for backups. Only the node of a
        // former self has all of them.
        open.sort_by_cached_key(|home| {
            let mounts_on_node = if is_stay_all { copies_by_node[&home.node] } else { 0 };
            (
                home.copy.state != CopyState::Current,
                home.copy.users.is_empty(),
                Reverse(mounts_on_node),
                is_stay_all.then(|| self.kinship(home)),
                is_bind(home.volume),
                self.obstacle(home.node).is_some(),
            )
        });
        open
    }

    /// The closest relation between this service and the users of a copy.
    fn kinship(&self, home: &Home<'_>) -> Kinship {
        let spec = &self.service.spec;
        let replaced = Relation::Replaces.read(spec);
        let of_users = home.copy.users.keys().map(|user| match self.intent.services.get(user) {
            None => Kinship::RemovedOrReplaced,
            Some(_) if replaced.contains(user) => Kinship::RemovedOrReplaced,
            Some(other) if Program::of(&other.spec) == Program::of(spec) => Kinship::SameProgram,
            Some(_) => Kinship::Unrelated,
        });
        of_users.min().unwrap_or(Kinship::Unrelated)
    }

    /// Fails unless `node` is the clear choice for each bind in which a former self may have files.
    fn check_binds_are_unambiguous(&self, slot: &Slot, node: NodeId, open: &[Home<'_>]) -> Result<(), String> {
        let mut by_path: BTreeMap<&str, Vec<&Home<'_>>> = BTreeMap::new();
        for home in open {
            if is_bind(home.volume) && self.kinship(home) != Kinship::Unrelated {
                by_path.entry(home.volume).or_default().push(home);
            }
        }

        let copies_by_node = count_by_node(open);
        for (path, candidates) in by_path {
            let slots = self.slots_sharing(slot, path);
            let is_on_node = candidates.iter().any(|home| home.node == node);
            let equally_good = candidates
                .iter()
                .filter(|home| copies_by_node[&home.node] == copies_by_node[&node]);
            if !is_on_node || equally_good.count() > slots {
                return Err(self.ask_for_constraint(path, &candidates, slots));
            }
        }
        Ok(())
    }

    /// Why a slot waits until the operator says which of the `candidates` has its files.
    fn ask_for_constraint(&self, path: &str, candidates: &[&Home<'_>], slots: usize) -> String {
        let mut places = Vec::from_iter(candidates.iter().map(|home| {
            let users = Vec::from_iter(home.copy.users.keys().map(Name::as_str));
            format!("{} ({})", hostname(self.intent, home.node, home.copy), users.join(", "))
        }));
        places.sort();

        // Replicas that were bound to one node would all write to its files.
        let (goal, operator) = if slots > 1 {
            ("to exclude a node", "!=")
        } else {
            ("to choose a node", "==")
        };
        format!(
            "waits, since netd cannot tell which node has its data: earlier services have files in {path} on {}; \
             {goal}: netctl service update {} --constraint-add node.hostname{operator}NODE",
            places.join(", "),
            self.name
        )
    }

    /// One, if the name has the slot's number.
    fn slots_sharing(&self, slot: &Slot, volume: &str) -> usize {
        let of_next = of_slot(self.intent, self.name, &self.service.spec, slot.number + 1);
        match of_next.iter().any(|mount| mount.source == volume) {
            true => self.service.spec.replicas as usize,
            false => 1,
        }
    }

    /// Replicas spread as on Swarm, and a service whose rules keep it off a node does not mean that node's copy.
    fn is_open(&self, home: &Home<'a>) -> bool {
        let is_meant = match self.host(home.node) {
            Some(host) => self.check.is_within_constraints(host),
            None => self.service.spec.placement.constraints.is_empty(),
        };
        // Every node may have a bind's path, so only `stay-all` takes a task's use of it as a sign of data. No command
        // forgets a bind, so a slot would wait for a removed node for ever.
        let is_bind_with_data = stays_with_all(self.intent, &self.service.spec)
            && !home.copy.users.is_empty()
            && self.intent.nodes.contains_key(&home.node);
        is_meant
            && (!is_bind(home.volume) || is_bind_with_data)
            && matches!(home.copy.state, CopyState::Current | CopyState::Unconfirmed)
            && !self.taken.contains(&(home.volume, home.node))
            && !matches!(self.obstacle(home.node), Some(Filter::Apart(_) | Filter::HostPorts))
    }

    fn present_node(&self, slot: &Slot) -> NodeId {
        slot.at.filter(|node| self.obstacle(*node).is_none()).unwrap_or(NOWHERE)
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

    fn explain(&self, slot: &Slot, home: &Home<'_>, filter: Filter) -> String {
        let (volume, host) = (home.volume, hostname(self.intent, home.node, home.copy));
        let give_up = match copies(self.intent, volume).find(|(_, copy)| copy.state == CopyState::Outdated) {
            Some((node, copy)) => format!(
                "to go back to its state before the move: netctl volume use {volume} {}",
                hostname(self.intent, node, copy)
            ),
            None => format!("to start without it: netctl volume rm {volume} --node {host} --forget"),
        };
        let take_along = format!("to take it along: netctl volume move {volume} NODE");
        let activate = format!("{take_along}; to run it there: netctl node activate {host}");
        let is_unavailable = matches!(filter, Filter::Availability);
        let (state, way_out) = match (self.intent.nodes.get(&home.node), filter) {
            (None, _) => (
                "has left the cluster".to_owned(),
                format!("if it has joined again: netctl volume use {volume} {host}; {give_up}"),
            ),
            (_, Filter::Health) => ("is down".to_owned(), give_up),
            (Some(node), Filter::Availability) if node.availability == Availability::Drain => {
                ("is drained".to_owned(), activate)
            }
            (_, Filter::Availability) => ("is paused".to_owned(), activate),
            _ => (format!("is excluded by {}", self.check.describe(filter)), take_along),
        };
        if is_bind(volume) {
            let name = self.name;
            let activate = if is_unavailable {
                format!("to run it there: netctl node activate {host}; ")
            } else {
                String::new()
            };
            return format!(
                "waits for {host}, which has its folder {volume} and {state}; {activate}to start without it: netctl service update {name} --volumes move"
            );
        }
        let mut unnamed = unnamed_of_slot(self.intent, self.name, slot.number)
            .into_iter()
            .flatten();
        // Under `move`, a slot waits only for the end of a move, and another policy would not free it.
        if stays(self.intent, &self.service.spec)
            && let Some((target, _)) = unnamed.find(|(_, unnamed)| unnamed.name == volume)
        {
            let name = self.name;
            return format!(
                "waits for {host}, which has its unnamed volume at {target} and {state}; {way_out}; \
                 if that is only a cache: netctl service update {name} --volumes move"
            );
        }
        format!("waits for {host}, which has its volume {volume} and {state}; {way_out}")
    }
}

fn count_by_node(homes: &[Home<'_>]) -> BTreeMap<NodeId, usize> {
    let mut counts = BTreeMap::new();
    for home in homes {
        *counts.entry(home.node).or_default() += 1;
    }
    counts
}

/// Whether the additional task of a start-first update would find the service's data on `node`. With `stay` it
/// must not be a second writer of that data either.
pub(crate) fn has_data_for_surge(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> bool {
    // An unnamed volume belongs to one slot, so an additional slot never has it. Under `move`, where only a drain has
    // kept the volume, the additional task starts on an empty one, as it did before.
    if stays(intent, &service.spec) && has_unnamed(intent, name, &service.spec) {
        return false;
    }
    if !is_tracked(intent, name, &service.spec) {
        return true;
    }

    let is_used = |copy: &VolumeCopy| copy.users.contains_key(name);
    let regular =
        SlotSet::stands_for(slot).or_else(|| intent.placements.get(name)?.values().flat_map(SlotSet::iter).min());
    // A name with the slot's number is new for an additional slot, and stands for the regular slots' volumes.
    let regular = regular.unwrap_or(slot);
    let kept = unnamed_of_slot(intent, name, regular).into_iter().flatten();
    let kept = Vec::from_iter(kept.map(|(_, volume)| &volume.name));
    let mut models = of_slot(intent, name, &service.spec, regular);
    models.retain(|model| !kept.contains(&&model.source));
    of_slot(intent, name, &service.spec, slot)
        .iter()
        .zip(models)
        .all(|(mount, model)| {
            copies(intent, &model.source).all(|(_, copy)| !is_used(copy))
                || (!(mount.writes && stays(intent, &service.spec))
                    && copies(intent, &mount.source).any(|(at, copy)| at == node && is_used(copy)))
        })
}
