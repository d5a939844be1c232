//! Applies the rules *hand over* and *one server* between nodes, to files on a server. Needs [`DataRules::Stay`].
//!
//! netd-run sees only its own node. The leader's placements say who may write elsewhere, and the nodes' endpoints say
//! who still does: a task has its endpoint from before its start until after its end.
//!
//! Of two rivals, the one that came to the files later waits while the other has a slot or an endpoint. The other waits
//! only for endpoints. A task that waits here gets no endpoint, so two never wait for each other.
//!
//! A fence counts as an endpoint. The log forgets the mounts of a removed service, so a new writer waits for any
//! removed service that has an endpoint on a node with shared storage.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId,
    data_rules::DataRules,
    data_sharing::{Program, device_of, is_guarded, source_of, written_mounts, written_sources},
    handover,
    intent::Service,
    reasons::task_messages::WAITS,
    register::CopyState,
    replica_files::FilesState,
    rivalry::{Access, Rivalry},
};
use netd_gossip::facts::{Facts, endpoints_of};

use super::{
    notices::{Hold, describe_end_of_wait},
    replica_files::{is_recorded, service_entries, turn_of},
    writers::{PlacedWriter, compare_names, describe_source, expand_mounts, is_on_shared_storage, may_have_written},
};
use crate::{job::logged_end, stored::Rules, view::attached_slots};

/// Returns why a new task in this slot must wait for another service's task on shared storage, if it must.
pub fn find_shared_writer(intent: &Intent, facts: &Facts, name: &Name, slot: u32, node: NodeId) -> Option<Hold> {
    if !DataRules::can_hold_in_full(&intent.fields.cluster) {
        return None;
    }

    let task = PlacedWriter::new(intent, name, slot, node)?;
    let accesses = task.accesses();
    // Some plug-ins for servers give their volumes the scope `local`.
    let has_plugin = |access: &Access<'_>| access.mount.driver.as_ref().is_some_and(|driver| driver != "local");
    let mut shared = accesses
        .iter()
        .filter(|access| has_plugin(access) || is_on_shared_storage(intent, access.mount, node));
    let message = shared.find_map(|ours| {
        let search = Search { intent, facts, ours };
        search.find_removed().or_else(|| search.find_deployed())
    })?;
    Some(Hold::Waiting(message))
}

/// Looks for the writers in the way of one access. Each result is a task's message.
struct Search<'a> {
    intent: &'a Intent,
    facts: &'a Facts,
    ours: &'a Access<'a>,
}

impl Search<'_> {
    /// Finds a task of a removed service that may still write to the files.
    ///
    /// The log no longer has the mounts of such a service. So a new writer waits for any of these tasks on a node that
    /// has used shared storage, which only delays its start until they have stopped.
    fn find_removed(&self) -> Option<String> {
        if !self.ours.writer.is_strict || self.has_written_before() {
            return None;
        }

        let register = self.intent.register();
        let mut nodes = BTreeSet::new();
        for (node, copy) in register.volumes.values().flat_map(|record| &record.copies) {
            if copy.state == CopyState::Unbound {
                nodes.insert(*node);
            }
        }

        let mut names = BTreeSet::from_iter(self.ours.writer.takes_over.keys());
        names.extend(register.writers.keys());
        for node in nodes {
            names.extend(endpoints_of(self.facts, node).filter_map(|endpoint| endpoint.row.service.as_ref()));
        }
        let device = device_of(&self.ours.mount.driver_options);
        let files = Vec::from_iter(device.iter().chain([&self.ours.mount.source]).map(String::as_str));
        names.retain(|name| !self.intent.services.contains_key(*name));

        names.into_iter().find_map(|other| {
            // The wait for a dead node has no end in sight, so it needs a better reason.
            let writers = register.writers.get(other);
            let has_our_files = writers.is_none_or(|writers| may_have_written(writers, &files));
            let is_up = |node: &NodeId| self.intent.nodes.get(node).is_some_and(|node| !node.down);
            let (slot, node) = self
                .live_tasks(other)
                .into_iter()
                .find(|(_, node)| has_our_files || is_up(node))?;
            Some(self.describe_stopping(other, slot, node))
        })
    }

    fn find_deployed(&self) -> Option<String> {
        let others = self
            .intent
            .services
            .iter()
            .filter(|(other, _)| *other != self.ours.service);
        others
            .filter(|(_, service)| {
                self.ours.writer.is_strict || DataRules::of(self.intent, &service.spec) == DataRules::Stay
            })
            .find_map(|(other, service)| {
                self.find_giving_up(other, service)
                    .or_else(|| self.find_rival(other, service))
            })
    }

    /// Finds a task that an unfinished update takes off the files.
    ///
    /// An endpoint does not tell the old task from its successor, so the wait lasts until the update is complete.
    fn find_giving_up(&self, other: &Name, service: &Service) -> Option<String> {
        let rollout = service.rollout.as_ref().filter(|rollout| rollout.is_moving())?;
        if self.ours.writer.is_job || self.has_written_before() {
            return None;
        }

        let kept = written_sources(service.spec.run());
        let earlier_specs = rollout
            .pending
            .iter()
            .map(|pending| &*pending.spec)
            .chain(service.previous.as_deref());
        for spec in earlier_specs.filter(|spec| !written_sources(spec.run()).is_subset(&kept)) {
            for (slot, node) in self.live_tasks(other) {
                let expanded = expand_mounts(self.intent, other, spec, slot, node);
                let gives_up = spec.run().mounts.iter().zip(&expanded).any(|(mount, expanded)| {
                    let is_dropped = !mount.read_only && is_guarded(mount) && !kept.contains(&source_of(mount));
                    is_dropped && compare_names(self.ours.mount, expanded).is_some()
                });
                if gives_up {
                    // That update may itself be waiting, as for a node or an image.
                    let stopping = self.describe_stopping(other, slot, node);
                    return Some(format!(
                        "{stopping}; if its update is stuck, scale {other} to 0 and back"
                    ));
                }
            }
        }
        None
    }

    /// Whether the log records that a replica of this service has started on the files.
    fn has_written_before(&self) -> bool {
        !self.nodes_started_on(self.ours).is_empty()
    }

    /// The nodes on which the log records a start of the access's service on its files.
    fn nodes_started_on(&self, access: &Access<'_>) -> BTreeSet<NodeId> {
        let stack = access.writer.stack.as_deref().unwrap_or_default();
        service_entries(self.intent, stack, access.service)
            .iter()
            .filter(|entry| matches!(entry.files.state, FilesState::Shared | FilesState::Current))
            .filter(|entry| entry.files.source == access.mount.source)
            .map(|entry| entry.files.node)
            .collect()
    }

    /// Whether a rival's task on `node` waits in netd-run, behind a task of this service. It has an endpoint all the
    /// same, and would get the files if this service's next task waited for it.
    fn is_held_by_runner(&self, theirs: &Access<'_>, node: NodeId) -> bool {
        theirs.mount.source == self.ours.mount.source
            && self.nodes_started_on(self.ours).contains(&node)
            && self.nodes_started_on(theirs).is_empty()
    }

    fn find_rival(&self, other: &Name, service: &Service) -> Option<String> {
        if !self.may_be_rival(other, service) {
            return None;
        }

        let live = self.live_tasks(other);
        let placed = self.intent.placements.get(other).into_iter().flatten();
        let placed = placed.flat_map(|(node, slots)| slots.iter().map(|slot| (slot, *node)));
        // A slot that has ended for good stays placed, but gets no further task.
        let placed = placed.filter(|(slot, _)| logged_end(self.intent, other, *slot).is_none());
        live.iter().copied().chain(placed).find_map(|(slot, node)| {
            let task = PlacedWriter::new(self.intent, other, slot, node)?;
            let accesses = task.accesses();
            let is_live = live.contains(&(slot, node));
            let rivalry = accesses
                .iter()
                .filter(|theirs| is_live || self.rank(theirs) < self.rank(self.ours))
                .find_map(|theirs| {
                    let rivalry = Rivalry::find(self.ours, theirs, compare_names(self.ours.mount, theirs.mount)?)?;
                    let is_held = is_live && is_recorded(&service.spec) && self.is_held_by_runner(theirs, node);
                    (!is_held).then_some(rivalry)
                })?;

            let explanation = rivalry.explain(describe_source(self.ours.mount));
            Some(format!("{WAITS} for {other}.{slot}, {explanation}"))
        })
    }

    /// Orders the rivals for some files. All nodes must agree on it, so only their age counts until the upgrade is
    /// finished.
    fn rank(&self, access: &Access<'_>) -> (u64, (u64, u32)) {
        let stack = access.writer.stack.as_deref().unwrap_or_default();
        let first_entry = service_entries(self.intent, stack, access.service)
            .iter()
            .filter(|entry| Rules::of(self.intent).ranks_rivals_by_turn && entry.files.source == access.mount.source)
            .filter(|entry| entry.is_mounted(self.intent))
            .map(|entry| turn_of(self.intent, entry))
            .min();
        (first_entry.unwrap_or(u64::MAX), access.creation())
    }

    /// Rules out most services without a look at their tasks.
    fn may_be_rival(&self, other: &Name, service: &Service) -> bool {
        let pending = service.rollout.iter().flat_map(|rollout| &rollout.pending);
        let mut specs = pending.map(|pending| &*pending.spec).chain([&service.spec]);
        specs.any(|spec| {
            let may_have_files = written_mounts(spec.run())
                .any(|mount| mount.source.contains("{{") || compare_names(self.ours.mount, mount).is_some());
            may_have_files
                && (Program::of(spec).survives_rename_as(&self.ours.program)
                    || self.ours.writer.takes_over.contains_key(other)
                    || handover::read(spec).contains_key(self.ours.service))
        })
    }

    /// The slots and nodes of a service's tasks that may have processes. On a dead node, only a fenced task counts.
    fn live_tasks(&self, service: &Name) -> BTreeSet<(u32, NodeId)> {
        let writers = self.intent.register().writers.get(service);
        let fences = writers.into_iter().flat_map(|writers| &writers.fences);
        let mut live =
            BTreeSet::from_iter(fences.flat_map(|(node, fence)| fence.slots.iter().map(|slot| (*slot, *node))));
        live.extend(attached_slots(self.intent, self.facts, service));
        live
    }

    fn describe_stopping(&self, other: &Name, slot: u32, node: NodeId) -> String {
        let host = self
            .intent
            .nodes
            .get(&node)
            .map_or("another node", |node| &node.hostname);
        format!(
            "{WAITS} for {other}.{slot}, which is stopping on {host} and may still use {}; hint: {}",
            describe_source(self.ours.mount),
            describe_end_of_wait(self.intent, other, node)
        )
    }
}
