//! Explains the state of volumes to users: why a task must wait, and which data it has left behind.
//!
//! The source is the *register* in the Raft log, which lists each node's *copy* of a volume with the slots (replicas)
//! that use it or have left it. Messages name the commands that resolve the situation.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use model::{
    Intent, Name, NodeId,
    api::{LeftBehind, RecordedCopy},
    intent::Service,
    problem::Problem,
    reasons::task_messages::WAITS,
    register::{CopyState, UNLIMITED_MS, Users},
    replica_files::FilesState,
    spec::VolumePolicy,
};
use netd_util::{shell::Word, text::and_more_in_parens};

use super::{
    mounts::{contains_slot, copies, find_copy, hostname, is_bind, is_moving, is_tracked, needs_source, slot_mounts},
    replica_files::{abandoned_files, all_entries},
    scope::{DataMount, templates},
};

/// Why a slot must keep off its data, with the message for its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hold {
    /// The slot waits for other nodes, or for a move to end.
    Waiting(String),
    /// The slot needs the operator's decision, or has gone to another node.
    Blocked(String),
}

/// Returns why no task of this slot may run on `node`, or `None` if its volumes allow it.
pub fn hold_reason(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> Option<Hold> {
    if intent.register().volumes.is_empty() {
        return None;
    }

    let mounts = slot_mounts(intent, name, service.template(slot).0, slot);
    for DataMount { source, .. } in &mounts {
        if is_moving(intent, source, node) {
            return Some(Hold::Waiting(format!("{WAITS} while its volume {source} is moved")));
        }
        let local_copy = find_copy(intent, source, node);
        if let Some(copy) = local_copy.filter(|copy| matches!(copy.state, CopyState::Incoming | CopyState::Outdated)) {
            let host = hostname(intent, node, copy);
            let keep = match copy.state {
                CopyState::Outdated => format!("to run on it: netctl volume use {} {}; ", Word(&source), Word(&host)),
                _ => String::new(),
            };
            return Some(Hold::Blocked(format!(
                "waits, since a move has left an outdated copy of its volume {source} here; {keep}to start with an empty one: netctl volume rm {source} --node {host}",
                source = Word(&source),
                host = Word(&host)
            )));
        }
    }

    let all = mounts.iter().flat_map(|mount| copies(intent, &mount.source));
    let data_nodes = Vec::from_iter(
        all.filter(|(_, copy)| contains_slot(&copy.users, name, slot))
            .map(|(node, _)| node),
    );
    let is_placed_here = intent.slots(name, node).is_some_and(|slots| slots.contains(slot));
    if !is_placed_here && !data_nodes.is_empty() && !data_nodes.contains(&node) {
        return Some(Hold::Blocked("goes on with the data on another node".to_owned()));
    }

    describe_dispute(intent, name, slot, &mounts).map(Hold::Blocked)
}

/// Says when the wait for a task of the service `name` on `node` ends.
pub fn describe_end_of_wait(intent: &Intent, name: &Name, node: NodeId) -> String {
    let fence = intent
        .register()
        .writers
        .get(name)
        .and_then(|writers| writers.fences.get(&node));
    match intent.nodes.get(&node).filter(|node| node.down) {
        Some(node) if fence.is_some_and(|fence| fence.outlives_ms == UNLIMITED_MS) => format!(
            "it starts when that node is back; only if that host is switched off: netctl node rm {}",
            Word(&node.hostname)
        ),
        _ => "it starts when that task has ended".to_owned(),
    }
}

/// Explains the wait of a slot whose newest data a node claims to have after a restore, which the log cannot verify.
pub(super) fn describe_dispute(intent: &Intent, name: &Name, slot: u32, mounts: &[DataMount]) -> Option<String> {
    for DataMount { source, .. } in mounts {
        for (node, copy) in copies(intent, source) {
            if copy.state == CopyState::Unconfirmed && contains_slot(&copy.left_by, name, slot) {
                let host = hostname(intent, node, copy);
                return Some(format!(
                    "waits, since {host} says that its volume {source} came there after the backup; if so: netctl volume use {source} {host}; \
                     if not: netctl volume rm {source} --node {host} --forget",
                    source = Word(&source),
                    host = Word(&host)
                ));
            }
        }
    }
    None
}

/// Why a new slot waits for the operator to choose among the copies on `hosts`.
pub(super) fn describe_choice(volume: &str, hosts: &[&str]) -> String {
    match hosts {
        [host] => format!(
            "waits, since only the confined worker {host} says that it has the volume {volume}; if so: netctl volume use {volume} {host}; \
             if not: netctl volume rm {volume} --node {host} --forget",
            volume = Word(&volume),
            host = Word(&host)
        ),
        _ => format!(
            "waits, since {} each have a volume {volume}; to choose one: netctl volume use {volume} NODE",
            hosts.join(", "),
            volume = Word(&volume)
        ),
    }
}

/// Says what the choice of the copy on `node` has achieved. `intent` must include that choice.
pub fn describe_chosen_copy(intent: &Intent, volume: &str, node: NodeId) -> String {
    let host = intent
        .nodes
        .get(&node)
        .map_or("its node", |node| node.hostname.as_str());
    let (here, elsewhere): (Vec<_>, Vec<_>) = describe_copies(intent, |source| source == volume)
        .into_iter()
        .filter(|copy| !copy.services.is_empty())
        .partition(|copy| copy.node == node);
    if !here.is_empty() || elsewhere.is_empty() {
        return format!("the tasks of {volume} use its copy on {host}");
    }

    // Outside a stack, nothing tells a renamed service from an unrelated one, which must not get other files.
    let unmoved = Vec::from_iter(elsewhere.iter().flat_map(|copy| {
        copy.services
            .iter()
            .map(|service| format!("{service} keeps its copy on {}", copy.hostname))
    }));
    let result = format!(
        "no task has moved, since the copy of {volume} on {host} belongs to a removed service; {}",
        unmoved.join(", ")
    );

    // With several users, the second command would be refused, or would move unrelated ones too.
    if unmoved.len() > 1 {
        return result;
    }
    format!(
        "{result}; if it is the same service under a new name, and may run on {host}: \
         netctl volume rm {volume} --node {host} --forget; then: netctl volume use {volume} {host}",
        volume = Word(&volume),
        host = Word(&host)
    )
}

/// A volume that a slot goes on without.
struct Abandoned<'a> {
    slot: u32,
    /// The slot's present node.
    node: NodeId,
    volume: String,
    /// The hosts with the copies that it has left.
    hosts: Vec<&'a str>,
}

/// Says that a task goes on without its data. `Display` writes all parts on one line.
pub struct LeftDataNotice {
    message: String,
    way_back: String,
    /// The command that deletes or forgets the data. It is not offered for a node that is down, and may return.
    give_up: Option<String>,
}

impl LeftDataNotice {
    pub fn into_problem(self) -> Problem {
        let mut problem = Problem::new(self.message, self.way_back);
        problem.remedies.extend(self.give_up);
        problem
    }
}

impl fmt::Display for LeftDataNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.message, self.way_back)?;
        self.give_up.iter().try_for_each(|give_up| write!(f, "; {give_up}"))
    }
}

/// Names the data that the service's tasks go on without, unless the service has asked for that.
pub fn left_behind(intent: &Intent, name: &Name, service: &Service) -> Option<LeftDataNotice> {
    if accepts_loss(service) {
        return None;
    }
    let abandoned = find_abandoned(intent, name, service);
    Some(describe_abandoned(
        intent,
        name,
        abandoned.first()?,
        abandoned.len() - 1,
    ))
}

/// Every task of the cluster that goes on without some of its data.
pub fn all_left_behind(intent: &Intent) -> Vec<LeftBehind> {
    let mut notices = Vec::new();
    for (name, service) in &intent.services {
        let abandoned = find_abandoned(intent, name, service);
        for of_slot in abandoned.chunk_by(|a, b| a.slot == b.slot) {
            let first = &of_slot[0];
            notices.push(LeftBehind {
                service: name.clone(),
                slot: first.slot,
                node: first.node,
                message: describe_abandoned(intent, name, first, of_slot.len() - 1).to_string(),
                accepted: accepts_loss(service),
            });
        }
    }
    notices.extend(abandoned_files(intent));
    notices
}

/// Whether the service itself has the policy `move`. The cluster's `move` is only the default, under which nobody
/// may have thought about this service's data.
fn accepts_loss(service: &Service) -> bool {
    service.spec.volumes == Some(VolumePolicy::Move)
}

fn find_abandoned<'a>(intent: &'a Intent, name: &Name, service: &Service) -> Vec<Abandoned<'a>> {
    // A slot keeps its old mounts while its update is paused.
    if !templates(service).any(|spec| is_tracked(intent, name, spec)) {
        return Vec::new();
    }

    let placed = intent.placements.get(name);
    let slots = placed
        .into_iter()
        .flat_map(|placed| placed.iter())
        .flat_map(|(node, slots)| slots.iter().map(|slot| (*node, slot)));

    let mut abandoned = Vec::new();
    for (current_node, slot) in slots {
        let (spec, _) = service.template(slot);
        for DataMount { source, writes } in slot_mounts(intent, name, spec, slot) {
            let left = copies(intent, &source).filter(|(node, copy)| {
                let has_left = match copy.users.get(name) {
                    None => contains_slot(&copy.left_by, name, slot),
                    // The slot stays a user until its next task begins. The copy is abandoned only if no other replica
                    // uses it.
                    Some(users) => writes && !is_bind(&source) && users.iter().eq([&slot]),
                };
                *node != current_node && has_left
            });
            let hosts = Vec::from_iter(left.map(|(node, copy)| hostname(intent, node, copy)));
            if !hosts.is_empty() {
                abandoned.push(Abandoned {
                    slot,
                    node: current_node,
                    volume: source,
                    hosts,
                });
            }
        }
    }
    abandoned
}

/// Describes an abandoned volume. `others` is the number of further ones that the sentence stands for.
fn describe_abandoned(intent: &Intent, name: &Name, abandoned: &Abandoned<'_>, others: usize) -> LeftDataNotice {
    let Abandoned {
        slot,
        node,
        volume,
        hosts,
    } = abandoned;

    // The host has joined again under a new id. Advising `volume rm` would aim at the copy in use.
    let present_host = intent.nodes.get(node).map(|node| node.hostname.as_str());
    if let Some(host) = present_host.filter(|host| hosts[..] == [*host]) {
        return LeftDataNotice {
            message: format!(
                "{host} has become a new node, and netd cannot tell whether {name}.{slot} has found its former data in {volume}"
            ),
            way_back: format!("if it has: netctl volume use {} {}", Word(&volume), Word(&host)),
            give_up: None,
        };
    }

    if let [host] = hosts[..]
        && !copies(intent, volume)
            .any(|(id, copy)| intent.nodes.contains_key(&id) && hostname(intent, id, copy) == host)
    {
        return LeftDataNotice {
            message: format!(
                "{name}.{slot} has left its volume {volume} behind on {}, which has left the cluster",
                and_more_in_parens(host.to_owned(), others)
            ),
            way_back: format!(
                "once that host has joined again with its files: netctl volume use {} {}",
                Word(&volume),
                Word(&host)
            ),
            give_up: Some(format!(
                "to give it up: netctl volume rm {} --node {} --forget",
                Word(&volume),
                Word(&host)
            )),
        };
    }

    let mut holders = copies(intent, volume).filter_map(|(id, _)| intent.nodes.get(&id));
    let is_on_dead_node = holders.any(|node| node.down && hosts.contains(&node.hostname.as_str()));

    // Only the operator knows which of several copies counts.
    let host = if let [only] = hosts[..] { only } else { "NODE" };
    let hosts = and_more_in_parens(hosts.join(" and "), others);
    LeftDataNotice {
        message: format!("{name}.{slot} has left its volume {volume} behind on {hosts}"),
        way_back: format!("to return to it: netctl volume use {} {}", Word(&volume), Word(&host)),
        give_up: (!is_on_dead_node).then(|| {
            format!(
                "to give it up: netctl volume rm {} --node {}",
                Word(&volume),
                Word(&host)
            )
        }),
    }
}

/// The register's volumes, with those of their users that still mount them.
pub fn recorded_copies(intent: &Intent) -> Vec<RecordedCopy> {
    describe_copies(intent, |source| !is_bind(source))
}

/// Like [`recorded_copies`], for the register's binds.
pub fn recorded_binds(intent: &Intent) -> Vec<RecordedCopy> {
    describe_copies(intent, is_bind)
}

fn describe_copies(intent: &Intent, is_wanted: impl Fn(&str) -> bool) -> Vec<RecordedCopy> {
    let unnamed = intent.fields.cluster.unnamed_volumes.values();
    let unnamed = unnamed.flat_map(|slots| slots.values()).flatten();
    let targets = BTreeMap::from_iter(unnamed.map(|(target, volume)| (&volume.name, target)));

    // A service that no longer mounts its latest files waits for them.
    let mut dropped_by = BTreeMap::<_, BTreeSet<_>>::new();
    for entry in all_entries(intent).filter(|entry| entry.files.state == FilesState::Current) {
        if entry.service(intent).is_some() && !entry.is_specified(intent) {
            dropped_by
                .entry(entry.location())
                .or_default()
                .insert(entry.replica.service.clone());
        }
    }

    let mut recorded = Vec::new();
    for (volume, record) in intent.register().volumes.iter().filter(|(source, _)| is_wanted(source)) {
        for (node, copy) in &record.copies {
            let removed_services = copy.users.keys().filter(|name| !intent.services.contains_key(*name));
            recorded.push(RecordedCopy {
                name: volume.clone(),
                node: *node,
                hostname: hostname(intent, *node, copy).to_owned(),
                state: copy.state,
                services: services_mounting(intent, &copy.users, volume).collect(),
                left_by: services_mounting(intent, &copy.left_by, volume)
                    .chain(dropped_by.remove(&(*node, volume.as_str())).unwrap_or_default())
                    .collect(),
                former_users: removed_services.cloned().collect(),
                unnamed_target: targets.get(volume).map(|target| (*target).clone()),
            });
        }
    }
    recorded
}

/// Returns the services among `users` that still exist, and still mount `volume` in one of their listed slots.
fn services_mounting(intent: &Intent, users: &Users, volume: &str) -> impl Iterator<Item = Name> {
    let mounting = users.iter().filter(move |(name, slots)| {
        let Some(service) = intent.services.get(*name) else {
            return false;
        };
        slots
            .iter()
            .any(|slot| needs_source(intent, name, service, *slot, volume))
    });
    mounting.map(|(name, _)| name.clone())
}
