//! Describes what a deployment does to volumes and binds: who writes there afterwards, and on which hosts.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes;
use model::{
    Intent, Name, NodeId,
    api::{DataPreview, WriterMove},
    intent::{Placed, SlotSet},
    register::CopyState,
    spec::{Mount, MountKind},
    task_data::is_system_path,
};

/// The services that write to one volume or bind, each with the nodes of those of its slots that do.
type Writers = BTreeMap<Name, Placed>;

type Nodes = BTreeSet<NodeId>;

/// A volume or bind, with its writers before and after the deployment.
struct Source {
    name: String,
    /// The nodes on which the register has its files.
    copies: BTreeMap<NodeId, String>,
    before: Writers,
    after: Writers,
}

/// Describes each volume and bind to which one of the `changed` services writes, before or after the deployment.
pub(super) fn describe_data(before: &Intent, after: &Intent, changed: &BTreeSet<&Name>) -> Vec<DataPreview> {
    let mut names = BTreeSet::new();
    for intent in [before, after] {
        names.extend(
            changed
                .iter()
                .flat_map(|service| slots_by_source(intent, service).into_keys()),
        );
    }
    if names.is_empty() {
        return Vec::new();
    }

    // A service that does not change may write there too.
    let mut old_writers = writers_by_source(before);
    let mut new_writers = writers_by_source(after);

    let mut previews = Vec::new();
    for name in names {
        let source = Source {
            copies: current_copies(before, &name),
            before: old_writers.remove(&name).unwrap_or_default(),
            after: new_writers.remove(&name).unwrap_or_default(),
            name,
        };
        let writers = source.after.keys();
        previews.push(DataPreview {
            moves: writers
                .filter_map(|writer| source.describe_move(after, writer))
                .collect(),
            hosts: source.copies.into_values().collect(),
            before: source.before.into_keys().collect(),
            after: source.after.into_keys().collect(),
            source: source.name,
        });
    }
    previews
}

impl Source {
    /// Returns how `writer` moves away from the files, or `None` if it keeps them. `intent` is the state afterwards.
    ///
    /// A move needs a node that is left and one that gains a task. Scaling has only one of the two.
    fn describe_move(&self, intent: &Intent, writer: &Name) -> Option<WriterMove> {
        let has_tasks_before = self.before.values().any(|placed| !placed.is_empty());
        let (mut left, gaining) = if has_tasks_before {
            self.compare_with_tasks(writer)
        } else {
            self.compare_with_copies(writer)
        };

        // If the register has the files elsewhere, a task on this node has written none.
        left.retain(|node| self.copies.is_empty() || self.copies.contains_key(node));
        left.retain(|node| !self.is_on_shared_storage(intent, writer, *node));
        if left.is_empty() || gaining.is_empty() {
            return None;
        }

        let hostnames = |nodes: Nodes| {
            nodes
                .into_iter()
                .filter_map(|node| self.hostname(intent, node))
                .collect()
        };
        Some(WriterMove {
            service: writer.clone(),
            from: hostnames(left),
            to: hostnames(gaining),
        })
    }

    /// Returns the nodes that `writer` leaves, and those on which it gains tasks.
    fn compare_with_tasks(&self, writer: &Name) -> (Nodes, Nodes) {
        let placed = &self.after[writer];
        let (old_tasks, new_tasks) = match self.before.get(writer) {
            Some(earlier) => (count_tasks([earlier]), count_tasks([placed])),
            // Together, the new writers succeed those that stop writing here, as after a rename.
            None => (
                count_tasks(placements_only_in(&self.before, &self.after)),
                count_tasks(placements_only_in(&self.after, &self.before)),
            ),
        };

        let left = old_tasks.keys().filter(|node| !new_tasks.contains_key(node));
        let gaining = placed.keys().filter(|node| new_tasks.get(node) > old_tasks.get(node));
        (left.copied().collect(), gaining.copied().collect())
    }

    /// Like [`Self::compare_with_tasks`], for files that have outlived their tasks, as after `stack rm`.
    fn compare_with_copies(&self, writer: &Name) -> (Nodes, Nodes) {
        let new_tasks = count_tasks(self.after.values());
        let left = self.copies.keys().filter(|node| !new_tasks.contains_key(node));
        let gaining = self.after[writer].keys().filter(|node| !self.copies.contains_key(node));
        (left.copied().collect(), gaining.copied().collect())
    }

    fn is_on_shared_storage(&self, intent: &Intent, writer: &Name, node: NodeId) -> bool {
        let mounts = &intent.services[writer].spec.run().mounts;
        // A volume that is unnamed, or named by a template, matches no mount. Then only the register can tell.
        let mount = mounts.iter().find(|mount| mount.source == self.name).cloned();
        let mount = mount.unwrap_or_else(|| Mount {
            source: self.name.clone(),
            ..Mount::default()
        });
        volumes::is_on_shared_storage(intent, &mount, node)
    }

    /// Returns the name of a node, from the register if the node has left the cluster.
    fn hostname(&self, intent: &Intent, node: NodeId) -> Option<String> {
        let of_member = intent.nodes.get(&node).map(|node| &node.hostname);
        of_member.or(self.copies.get(&node)).cloned()
    }
}

/// Returns the placements of those `writers` that are not among `others`.
fn placements_only_in<'a>(writers: &'a Writers, others: &Writers) -> impl Iterator<Item = &'a Placed> {
    let remaining = writers.iter().filter(|(name, _)| !others.contains_key(*name));
    remaining.map(|(_, placed)| placed)
}

fn count_tasks<'a>(placements: impl IntoIterator<Item = &'a Placed>) -> BTreeMap<NodeId, u32> {
    let mut tasks = BTreeMap::new();
    for (node, slots) in placements.into_iter().flatten() {
        *tasks.entry(*node).or_default() += slots.len();
    }
    tasks
}

/// Returns the nodes that have the files of `source` by the register, with their hostnames.
fn current_copies(intent: &Intent, source: &str) -> BTreeMap<NodeId, String> {
    let record = intent.register().volumes.get(source);
    let copies = record.into_iter().flat_map(|record| &record.copies);
    copies
        .filter(|(_, copy)| copy.state == CopyState::Current)
        .map(|(node, copy)| (*node, volumes::hostname(intent, *node, copy).to_owned()))
        .collect()
}

fn writers_by_source(intent: &Intent) -> BTreeMap<String, Writers> {
    let mut writers = BTreeMap::<String, Writers>::new();
    for service in intent.services.keys() {
        for (source, placed) in slots_by_source(intent, service) {
            writers.entry(source).or_default().insert(service.clone(), placed);
        }
    }
    writers
}

/// Returns the volumes and binds that `service` writes to, each with the nodes of the slots that do.
///
/// If the register follows the service, the volumes have the names that its slots use, and include unnamed ones.
fn slots_by_source(intent: &Intent, service: &Name) -> BTreeMap<String, Placed> {
    let Some(spec) = intent.services.get(service).map(|service| &service.spec) else {
        return BTreeMap::new();
    };
    let mut placed = intent
        .placements
        .get(service)
        .map(|placed| Placed::clone(placed))
        .unwrap_or_default();
    placed.retain(|_, slots| !slots.is_empty());

    let is_tracked = volumes::is_tracked(intent, service, spec) && spec.replicas > 0;
    let mut sources = BTreeMap::new();
    for mount in netd_deployments::written_mounts(spec) {
        let is_named_by_slots = is_tracked && mount.kind == MountKind::Volume && mount.source.contains("{{");
        if !is_named_by_slots {
            sources.insert(mount.source.clone(), placed.clone());
        }
    }
    if !is_tracked {
        return sources;
    }

    // Add what only some of the slots mount.
    let mut slots_of_sources = BTreeMap::<String, BTreeSet<u32>>::new();
    for slot in list_slots(&placed, spec.replicas) {
        for mount in volumes::slot_mounts(intent, service, spec, slot) {
            if mount.writes && !is_system_path(&mount.source) && !sources.contains_key(&mount.source) {
                slots_of_sources.entry(mount.source).or_default().insert(slot);
            }
        }
    }
    for (source, slots) in slots_of_sources {
        sources.insert(source, placement_of(&placed, &slots));
    }
    sources
}

/// Returns the placed slots, which may have gaps after scaling, and the lowest free ones for replicas without a node.
fn list_slots(placed: &Placed, replicas: u32) -> BTreeSet<u32> {
    let mut slots = BTreeSet::from_iter(placed.values().flat_map(SlotSet::iter));
    for slot in 1..=replicas {
        if slots.len() < replicas as usize {
            slots.insert(slot);
        }
    }
    slots
}

/// Narrows `placed` to the `wanted` slots.
fn placement_of(placed: &Placed, wanted: &BTreeSet<u32>) -> Placed {
    let mut narrowed = Placed::new();
    for (node, slots) in placed {
        let on_node = SlotSet::from_iter(wanted.iter().copied().filter(|slot| slots.contains(*slot)));
        if !on_node.is_empty() {
            narrowed.insert(*node, on_node);
        }
    }
    narrowed
}

#[cfg(test)]
mod tests;
