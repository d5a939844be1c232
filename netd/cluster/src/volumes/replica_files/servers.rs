//! Applies the rule *one server* to a database whose tasks are on several nodes, and whose files are on shared storage.
//!
//! Only a task's node knows whether the image is a database and whether a source is shared. So this module lists the
//! tasks elsewhere that would come first in that case, and netd-run decides.
//!
//! The nodes queue for the files. A node's *turn* is the revision since which it may have written to them for a service
//! without a break. A new turn is the last one, and a turn ends only when its task must have ended. So no task ever gets
//! ahead of one that runs.

use std::collections::BTreeMap;

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    data_sharing::{Program, Relation, has_share_label},
    intent::{Placed, Service},
    register::Writers,
    replica_files::{Expectation, ExpectedFiles, FilesState, RecordedFiles},
};

use super::{Entry, TaskMount, all_entries, entries_of, is_recorded, task_mounts, with_subpath};
use crate::{replica_record::find_record, volumes::templates};

/// See [`Writers::turns`].
type Turns = BTreeMap<String, BTreeMap<NodeId, u64>>;

/// A task that might be a database's second server.
struct Candidate<'a> {
    intent: &'a Intent,
    name: &'a Name,
    spec: &'a ServiceSpec,
    slot: u32,
    node: NodeId,
}

/// Returns an [`Expectation::Served`] for each source of the task that an earlier task on another node may write to.
pub(super) fn served_files(
    intent: &Intent,
    name: &Name,
    service: &Service,
    slot: u32,
    node: NodeId,
) -> Vec<ExpectedFiles> {
    let newest = &service.spec;
    let (spec, _) = service.template(slot);
    if !takes_turns(intent, newest) || has_share_label(newest) || spec.run().image.is_none() {
        return Vec::new();
    }

    let candidate = Candidate {
        intent,
        name,
        spec,
        slot,
        node,
    };
    let mounts = written_mounts(intent, name, service, slot, node);
    mounts.iter().filter_map(|mount| candidate.find_server(mount)).collect()
}

fn takes_turns(intent: &Intent, spec: &ServiceSpec) -> bool {
    DataRules::is_stay_in_finished_cluster(intent, spec) && is_recorded(spec)
}

fn is_updating(service: &Service) -> bool {
    service.rollout.as_ref().is_some_and(|rollout| rollout.is_open())
}

/// Returns the turn of a mounted entry.
///
/// The log stores turns only once it knows that the service writes to shared storage, which for a bind takes a first
/// start. Until then, the replicas that have run come first, and the others follow in the order of their entries.
pub(in crate::volumes) fn turn_of(intent: &Intent, entry: &Entry<'_>) -> u64 {
    let writers = intent.register().writers.get(&entry.replica.service);
    let stored = writers.and_then(|writers| writers.turns.get(&entry.path())?.get(&entry.files.node));
    match stored {
        Some(turn) => *turn,
        None if entry.has_run() => 0,
        None => entry.files.revision,
    }
}

/// Returns the turns of a service after the log entry `revision`. `writers` has its new holders and fences.
pub(crate) fn next_turns(intent: &Intent, name: &Name, writers: &Writers, revision: u64) -> Turns {
    let mut turns = Turns::new();
    if let Some(service) = intent
        .services
        .get(name)
        .filter(|service| takes_turns(intent, &service.spec))
    {
        let before = intent.register().writers.get(name);
        let had_holders = before.is_some_and(|before| before.outlives_ms > 0);
        for (&node, slots) in &writers.holders {
            for &slot in slots {
                for mount in written_mounts(intent, name, service, slot, node) {
                    let path = with_subpath(&mount.source, mount.subpath.as_deref());
                    let turn = match writers.turns.get(&path).and_then(|nodes| nodes.get(&node)) {
                        Some(stored) => *stored,
                        None if had_holders => revision,
                        None => entries_on(intent, name, slot, node)
                            .find(|entry| mount.leads_to(entry.files) && entry.is_mounted(intent))
                            .map_or(revision, |entry| turn_of(intent, &entry)),
                    };
                    let first = turns.entry(path).or_default().entry(node).or_insert(turn);
                    *first = turn.min(*first);
                }
            }
        }
    }

    // The other turns are for files that the node's tasks no longer mount.
    let mut keeps_turns = BTreeMap::new();
    for (path, nodes) in &writers.turns {
        for (&node, &turn) in nodes {
            let is_mounted = turns.get(path).is_some_and(|nodes| nodes.contains_key(&node));
            let may_write = || writers.fences.contains_key(&node) || may_run_earlier_task(intent, name, node);
            if !is_mounted && *keeps_turns.entry(node).or_insert_with(may_write) {
                turns.entry(path.clone()).or_default().insert(node, turn);
            }
        }
    }
    turns
}

fn written_mounts(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> Vec<TaskMount> {
    let mut mounts = task_mounts(intent, name, service, slot, node);
    mounts.retain(|mount| mount.writes && !mount.is_unnamed);
    mounts
}

fn entries_on<'a>(
    intent: &'a Intent,
    name: &Name,
    slot: u32,
    node: NodeId,
) -> impl Iterator<Item = Entry<'a>> + use<'a> {
    let entries = find_record(intent, name, slot).into_iter().flat_map(entries_of);
    entries.filter(move |entry| entry.files.node == node)
}

/// Whether `node` may still run a task of the service with earlier mounts: the leader has seen no successor start there.
fn may_run_earlier_task(intent: &Intent, name: &Name, node: NodeId) -> bool {
    let Some(service) = intent.services.get(name) else {
        return false;
    };
    let has_started = |slot| {
        let entries = || entries_on(intent, name, slot, node);
        let mut mounts = task_mounts(intent, name, service, slot, node);
        mounts.retain(|mount| mount.writes);
        if mounts.is_empty() {
            // The leader sees no start of a task without files.
            return !is_updating(service);
        }

        // A start ends the entries of the shared files that the replica has dropped.
        let is_dropped = |entry: Entry<'_>| {
            matches!(entry.files.state, FilesState::Shared | FilesState::Unmounted)
                && entry.has_mode_of(&service.spec)
                && !entry.is_specified(intent)
        };
        let has_run_on = |mount: &TaskMount| entries().any(|entry| mount.leads_to(entry.files) && entry.has_run());
        mounts.iter().all(has_run_on) && !entries().any(is_dropped)
    };

    let leaving = intent.leaving.get(name).and_then(|nodes| nodes.get(&node));
    let held = intent.slots(name, node).into_iter().chain(leaving);
    let slots = Vec::from_iter(held.flat_map(|slots| slots.iter()));
    !slots.is_empty() && !slots.into_iter().any(has_started)
}

impl Candidate<'_> {
    fn find_server(&self, mount: &TaskMount) -> Option<ExpectedFiles> {
        let intent = self.intent;
        let record = find_record(intent, self.name, self.slot)?;
        let own = &entries_of(record).find(|entry| {
            entry.files.node == self.node && entry.has_mode_of(self.spec) && mount.leads_to(entry.files)
        })?;
        if own.files.state == FilesState::Current {
            return None;
        }

        let placed = Vec::from_iter(
            all_entries(intent)
                .filter(|entry| mount.has_files_of(entry.files) && entry.is_mounted(intent))
                .map(|entry| (turn_of(intent, &entry), &entry.replica.service, entry.files.node)),
        );
        let key = own.path();
        let stored = intent.register().writers.iter().flat_map(|(name, writers)| {
            let nodes = writers.turns.get(&key).into_iter().flatten();
            nodes.map(move |(node, turn)| (*turn, name, *node))
        });

        let own_place = (turn_of(intent, own), self.name, self.node);
        // A task that has lost its place may be older than what the log knows of its service's program.
        let is_unknown = |place @ (turn, name, _): &(u64, &Name, NodeId)| {
            !placed.contains(place)
                && intent
                    .services
                    .get(*name)
                    .is_none_or(|service| service.generation > *turn)
        };
        let may_be_server = |place @ (_, name, _): &(u64, &Name, NodeId)| {
            !self.may_share_with(name) && (self.has_program_of(name) || (is_unknown(place) && !own.has_run()))
        };
        let first = (placed.iter().copied().chain(stored))
            .filter(|place @ (.., node)| *place < own_place && *node != self.node && may_be_server(place))
            .min()?;
        let (_, service, node) = first;

        let mut files = RecordedFiles::new(mount.target.clone(), mount.source.clone(), node);
        // A lease can outlast the removal of its node.
        let host = intent.nodes.get(&node);
        files.hostname = host.map_or_else(|| node.to_string(), |host| host.hostname.clone());
        let mut served = ExpectedFiles::new(Expectation::Served, service.clone(), &files, self.node);
        // One of several replicas leaves its node only when its successor is ready.
        let leaves = |nodes: &Placed| nodes.contains_key(&node);
        let awaits_us = service == self.name
            && self.spec.replicas > 1
            && intent.leaving.get(service).is_some_and(|nodes| leaves(nodes));
        served.successor = (placed.contains(&first) || awaits_us).then(|| self.name.clone());
        Some(served)
    }

    fn may_share_with(&self, other: &Name) -> bool {
        let services = &self.intent.services;
        let (Some(ours), Some(theirs)) = (services.get(self.name), services.get(other)) else {
            return false;
        };
        let allows = |service: &Service, name: &Name| Relation::SharesWith.read(&service.spec).contains(name);
        other != self.name && (has_share_label(&theirs.spec) || allows(ours, other) || allows(theirs, self.name))
    }

    /// Whether `other` is this service, or runs its program.
    fn has_program_of(&self, other: &Name) -> bool {
        let Some(theirs) = self.intent.services.get(other) else {
            return false;
        };
        // A task that an update has reached may still be stopping.
        let replaced = theirs.previous.as_deref().filter(|_| is_updating(theirs));
        let mut specs = templates(theirs).chain(replaced);
        other == self.name || specs.any(|spec| Program::of(spec).is_same_server(&Program::of(self.spec)))
    }
}
