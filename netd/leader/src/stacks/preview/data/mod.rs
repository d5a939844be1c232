//! Describes what a deployment does to volumes and binds: who writes there afterwards, and on which hosts.

use std::collections::{BTreeMap, BTreeSet};

use cluster::volumes;
use model::{
    Intent, Name, NodeId,
    api::{DataPreview, WriterMove},
    intent::{Placed, SlotSet},
    register::{CopyState, VolumeCopy},
    spec::{Mount, MountKind},
    storage::Storage,
};

/// The services that write to one volume or bind, each with the nodes of those of its slots that do.
type Writers = BTreeMap<Name, Placed>;

type Nodes = BTreeSet<NodeId>;

/// A volume or bind, with its writers before and after the deployment.
struct Source<'a> {
    name: String,
    /// The nodes on which the register has its files.
    copies: BTreeMap<NodeId, &'a VolumeCopy>,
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
            hosts: source.hostnames(before, source.copies.keys()),
            before: source.before.into_keys().collect(),
            after: source.after.into_keys().collect(),
            source: source.name,
        });
    }
    previews
}

impl Source<'_> {
    /// Returns how `writer` moves away from the files, or `None` if it keeps them. `intent` is the state afterwards.
    ///
    /// A move needs a node that is left and one that gains a task. Scaling has only one of the two.
    fn describe_move(&self, intent: &Intent, writer: &Name) -> Option<WriterMove> {
        let placed = &self.after[writer];
        let (old_tasks, new_tasks) = match self.before.get(writer) {
            Some(earlier) => (count_tasks([earlier]), count_tasks([placed])),
            // Together, the new writers succeed those that stop writing here, as after a rename.
            None => (
                count_tasks(placements_only_in(&self.before, &self.after)),
                count_tasks(placements_only_in(&self.after, &self.before)),
            ),
        };

        let mut gaining = Nodes::from_iter(placed.keys().copied());
        let mut left = if old_tasks.is_empty() {
            // The writer waits for a dead node, for example, or returns after `stack rm`.
            let own = self.nodes_with_copy(|copy| copy.users.contains_key(writer));
            gaining.retain(|node| !own.contains(node));
            if own.is_empty() {
                self.nodes_with_abandoned_copy()
            } else {
                own
            }
        } else {
            gaining.retain(|node| tasks_on(&new_tasks, *node) > tasks_on(&old_tasks, *node));
            old_tasks.into_keys().collect()
        };
        left.retain(|node| !new_tasks.contains_key(node) && self.is_on_local_disk(intent, writer, *node));

        // A task that goes from a node without recorded files to one with them returns to its data.
        if gaining.iter().any(|node| self.copies.contains_key(node)) {
            left.retain(|node| self.copies.contains_key(node));
        }

        let is_move = !left.is_empty() && !gaining.is_empty();
        is_move.then(|| WriterMove {
            service: writer.clone(),
            from: self.hostnames(intent, left.iter()),
            to: self.hostnames(intent, gaining.iter()),
        })
    }

    /// Returns the nodes whose files are probably those of a new writer under an earlier name.
    ///
    /// No task may write to the source now, and the copy must have no user, or one that does not write afterwards.
    fn nodes_with_abandoned_copy(&self) -> Nodes {
        if self.before.values().any(|placed| !placed.is_empty()) {
            return Nodes::new();
        }
        let has_left = |user: &Name| !self.after.contains_key(user);
        self.nodes_with_copy(|copy| copy.users.is_empty() || copy.users.keys().any(has_left))
    }

    fn nodes_with_copy(&self, is_wanted: impl Fn(&VolumeCopy) -> bool) -> Nodes {
        let wanted = self.copies.iter().filter(|(_, copy)| is_wanted(copy));
        wanted.map(|(node, _)| *node).collect()
    }

    /// Whether the files that `writer` has on `node` are neither on shared storage nor in memory, as far as netd knows.
    fn is_on_local_disk(&self, intent: &Intent, writer: &Name, node: NodeId) -> bool {
        let mounts = &intent.services[writer].spec.run().mounts;
        // An unnamed volume matches no mount, nor does a name that a slot got from a template. Then only the register
        // can tell.
        let mount = mounts.iter().find(|mount| mount.source == self.name).cloned();
        let mount = mount.unwrap_or_else(|| Mount {
            source: self.name.clone(),
            ..Mount::default()
        });

        let is_in_memory = mount.driver_options.get("type").is_some_and(|kind| kind == "tmpfs");
        !is_in_memory && !volumes::is_on_shared_storage(intent, &mount, node)
    }

    /// Returns the names of `nodes`. The register still has the name of a node that has left the cluster.
    fn hostnames<'n>(&self, intent: &Intent, nodes: impl Iterator<Item = &'n NodeId>) -> BTreeSet<String> {
        let names = nodes.filter_map(|node| match intent.nodes.get(node) {
            Some(member) => Some(&member.hostname),
            None => self.copies.get(node).map(|copy| &copy.hostname),
        });
        names.cloned().collect()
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

fn tasks_on(tasks: &BTreeMap<NodeId, u32>, node: NodeId) -> u32 {
    tasks.get(&node).copied().unwrap_or(0)
}

/// Returns the register's copies of `source` that tasks may use.
fn current_copies<'a>(intent: &'a Intent, source: &str) -> BTreeMap<NodeId, &'a VolumeCopy> {
    let record = intent.register().volumes.get(source);
    let copies = record.into_iter().flat_map(|record| &record.copies);
    copies
        .filter(|(_, copy)| copy.state == CopyState::Current)
        .map(|(node, copy)| (*node, copy))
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
        // A name that depends on the node belongs to no slot, so it is listed as its template.
        let is_template_of_slots = mount.source.contains("{{") && !mount.source.contains(".Node");
        let is_named_by_slots = is_tracked && mount.kind == MountKind::Volume && is_template_of_slots;
        if !is_named_by_slots {
            sources.insert(mount.source.clone(), placed.clone());
        }
    }
    if !is_tracked {
        return sources;
    }

    // Add the volumes that are unnamed, or named by a template that does not depend on the node.
    let mut slots_of_sources = BTreeMap::<String, BTreeSet<u32>>::new();
    for slot in list_slots(&placed, spec.replicas) {
        for mount in volumes::slot_mounts(intent, service, spec, slot) {
            let is_data = !volumes::is_bind(&mount.source) || Storage::of_bind(&mount.source).is_data();
            if mount.writes && is_data && !sources.contains_key(&mount.source) {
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
