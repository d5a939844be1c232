//! Applies the rule *one server* to a database whose tasks are on several nodes, and whose files are on shared storage.
//!
//! Only a task's node knows whether the image is a database and whether a source is shared. So this module lists the
//! tasks elsewhere that would come first in that case, and netd-run decides.
//!
//! The nodes queue for the files. A node's *turn* is the revision since which it may have written to them for a service
//! without a break. A new turn is the last one, and a turn ends only when its task must have ended. So no task ever gets
//! ahead of one that runs.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    data_sharing::{Program, Relation, has_share_label},
    intent::{Placed, Service},
    register::Writers,
    replica_files::{Expectation, ExpectedFiles, FilesState, RecordedFiles},
};

use super::{
    Entry, TaskMount, all_entries, entries_of, is_recorded, service_entries, stack_of, task_mounts, with_subpath,
};
use crate::{replica_record::find_record, volumes::templates};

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
    let mounts = task_mounts(intent, name, service, slot, node);
    let written = mounts.iter().filter(|mount| mount.writes && !mount.is_unnamed);
    written.filter_map(|mount| candidate.find_server(mount)).collect()
}

fn takes_turns(intent: &Intent, spec: &ServiceSpec) -> bool {
    DataRules::hold_as_in_format_7(intent, spec) && is_recorded(spec)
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
pub(crate) fn next_turns(
    intent: &Intent,
    name: &Name,
    writers: &Writers,
    revision: u64,
) -> BTreeMap<String, BTreeMap<NodeId, u64>> {
    let service = intent.services.get(name);
    let entries = service.map_or_else(Vec::new, |service| {
        service_entries(intent, stack_of(&service.spec), name)
    });

    // A task with earlier mounts may run until the leader has seen its successor start. If that has no files, only the
    // end of the update tells.
    let may_run_earlier_task = |node: NodeId| {
        let on_node = entries.iter().filter(|entry| entry.files.node == node);
        let mounted = Vec::from_iter(on_node.filter(|entry| entry.is_mounted(intent)));
        if mounted.is_empty() {
            return service.is_some_and(is_updating);
        }
        let has_started = |slot| {
            mounted
                .iter()
                .all(|entry| entry.replica.slot != slot || entry.has_run())
        };
        !mounted.iter().any(|entry| has_started(entry.replica.slot))
    };
    let mut turns = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (key, nodes) in &writers.turns {
        for (node, turn) in nodes {
            let is_holder = intent.slots(name, *node).is_some() || writers.holders.contains_key(node);
            if writers.fences.contains_key(node) || (is_holder && may_run_earlier_task(*node)) {
                turns.entry(key.clone()).or_default().insert(*node, *turn);
            }
        }
    }

    let Some(service) = service.filter(|service| takes_turns(intent, &service.spec)) else {
        return turns;
    };
    let had_holders = (intent.register().writers.get(name)).is_some_and(|before| before.outlives_ms > 0);
    for (node, slots) in &writers.holders {
        let mounts = slots
            .iter()
            .flat_map(|slot| task_mounts(intent, name, service, *slot, *node));
        let written = mounts.filter(|mount| mount.writes && !mount.is_unnamed);
        for key in BTreeSet::from_iter(written.map(|mount| with_subpath(&mount.source, mount.subpath.as_deref()))) {
            let stored = writers.turns.get(&key).and_then(|nodes| nodes.get(node)).copied();
            let earlier = entries.iter().filter(|entry| {
                !had_holders && entry.files.node == *node && entry.path() == key && entry.is_mounted(intent)
            });
            let turn = stored.or_else(|| earlier.map(|entry| turn_of(intent, entry)).min());
            turns.entry(key).or_default().insert(*node, turn.unwrap_or(revision));
        }
    }
    turns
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
        // The log may have forgotten the program of a task that has lost its place.
        let may_be_server =
            |place: &(u64, &Name, NodeId)| self.is_rival(place.1) || (!placed.contains(place) && !own.has_run());
        let first = (placed.iter().copied().chain(stored))
            .filter(|place @ (.., node)| *place < own_place && *node != self.node && may_be_server(place))
            .min()?;
        let (_, service, node) = first;

        let mut files = RecordedFiles::new(mount.target.clone(), mount.source.clone(), node);
        files.hostname.clone_from(&intent.nodes.get(&node)?.hostname);
        let mut served = ExpectedFiles::new(Expectation::Served, service.clone(), &files, self.node);
        // One of several replicas leaves its node only when its successor is ready.
        let leaves = |nodes: &Placed| nodes.contains_key(&node);
        let awaits_us = service == self.name
            && self.spec.replicas > 1
            && intent.leaving.get(service).is_some_and(|nodes| leaves(nodes));
        served.successor = (placed.contains(&first) || awaits_us).then(|| self.name.clone());
        Some(served)
    }

    /// Whether `other` is this service, or runs its program and may not share its files.
    fn is_rival(&self, other: &Name) -> bool {
        let services = &self.intent.services;
        let (Some(ours), Some(theirs)) = (services.get(self.name), services.get(other)) else {
            return false;
        };
        let allows = |service: &Service, name: &Name| Relation::SharesWith.read(&service.spec).contains(name);
        let may_share = has_share_label(&theirs.spec) || allows(ours, other) || allows(theirs, self.name);
        // A task that an update has reached may still be stopping.
        let replaced = theirs.previous.as_deref().filter(|_| is_updating(theirs));
        let has_program = templates(theirs)
            .chain(replaced)
            .any(|spec| Program::of(spec).is_same_server(&Program::of(self.spec)));
        other == self.name || (has_program && !may_share)
    }
}
