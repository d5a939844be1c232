//! Describes the tasks that write to volumes and binds, and finds those that must not run together.
//!
//! netd-run decides from such a description whether a task may start. This module sees only the intent, so it takes
//! files for the same if their names say so. netd-run's module `data_guard` explains that decision.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use model::{
    Intent, Name, NodeId, STACK_LABEL, ServiceSpec,
    api::DataWriter,
    data_rules::DataRules,
    data_sharing::{
        Program, Relation, describe_inputs, device_of, has_share_label, source_of, user_variables, written_mounts,
        written_sources,
    },
    handover,
    intent::{ObjectKey, Service, object_id},
    register::{CopyState, VolumeCopy, Writers},
    replica_files::DirectoryWriter,
    rivalry::{Access, Overlap, Rivalry},
    spec::{Mount, MountKind},
    storage::Storage,
    task_data::{is_unnamed_volume, mount_at},
};

use super::{
    mounts::{copies, find_copy},
    scope::templates,
    unnamed::unnamed_of_slot,
};
use crate::{files::TaskContext, job::logged_end, stored::Rules};

/// Describes the task of a slot. Returns `None` if it writes to no named or kept volume, and to no bind.
///
/// `older_sharers` has the index of each service that shared its files before a rule forbade that.
pub fn describe_writer(
    intent: &Intent,
    name: &Name,
    service: &Service,
    slot: u32,
    older_sharers: &BTreeMap<Name, u32>,
) -> Option<Box<DataWriter>> {
    let (template, _) = service.template(slot);
    let written = written_sources(template.run());
    if written.is_empty() && unnamed_of_slot(intent, name, slot).is_none() {
        return None;
    }

    let mut writer = DataWriter::default();
    writer.created_ms = intent.record(&ObjectKey::Service(name.clone())).created_ms;
    writer.index = service.index;
    writer.environment = hash_environment(template);
    writer.is_older_sharer = older_sharers.get(name) == Some(&service.index);
    writer.is_job = template.job.is_some();
    writer.sources = template.run().mounts.iter().map(source_of).collect();

    // The rest comes from the newest specification, so that it also frees a task that an update has not reached.
    let newest = &service.spec;
    let rules = DataRules::of(intent, newest);
    writer.guards_only_stacks = !rules.covers_all_data();
    writer.is_strict = rules == DataRules::Stay;
    writer.stack = newest.labels.get(STACK_LABEL).cloned();
    writer.guards_databases = DataRules::is_stay_in_finished_cluster(intent, newest);
    // Only a file says that two services are meant to run side by side.
    if writer.stack.is_some() && Rules::of(intent).compares_inputs_of_writers {
        writer.inputs = object_id(&describe_inputs(template));
    }
    writer.replaces = Relation::Replaces.read(newest);
    writer.shares_with = Relation::SharesWith.read(newest);
    writer.shares_with_all = has_share_label(newest);
    writer.gives_up = &written - &written_sources(newest.run());
    writer.takes_over = handover::read(newest);

    // A rollback drops a handover together with its source, which this task still has.
    if !writer.gives_up.is_empty() {
        for (sibling, earlier) in handover::read(template) {
            let handover = writer.takes_over.entry(sibling).or_default();
            handover.ours.extend(&earlier.ours & &writer.gives_up);
            handover.theirs.extend(&earlier.theirs & &writer.gives_up);
        }
    }
    writer
        .takes_over
        .retain(|_, handover| !handover.ours.is_empty() || !handover.theirs.is_empty());

    Some(Box::new(writer))
}

/// Returns what a node lists among the writers of a directory once the service has started on it at `target`.
pub(crate) fn describe_directory_writer(name: &Name, spec: &ServiceSpec, target: &str) -> DirectoryWriter {
    DirectoryWriter::new(
        name.clone(),
        target.to_owned(),
        Program::of(spec).digest(),
        hash_environment(spec),
    )
}

fn hash_environment(spec: &ServiceSpec) -> String {
    let mut text = String::new();
    for (key, value) in user_variables(spec) {
        text.extend([key, "=", value, "\0"]);
    }
    object_id(&text)
}

/// A task that writes data, as the intent has it.
pub(super) struct PlacedWriter<'a> {
    name: &'a Name,
    node: NodeId,
    program: Program<'a>,
    mounts: Vec<Mount>,
    description: Box<DataWriter>,
}

impl<'a> PlacedWriter<'a> {
    pub(super) fn new(intent: &'a Intent, name: &'a Name, slot: u32, node: NodeId) -> Option<Self> {
        PlacedWriter::of_service(intent, name, intent.services.get(name)?, slot, node)
    }

    /// Like [`Self::new`], for another version of the service than the stored one.
    pub(super) fn of_service(
        intent: &'a Intent,
        name: &'a Name,
        service: &'a Service,
        slot: u32,
        node: NodeId,
    ) -> Option<Self> {
        let description = describe_writer(intent, name, service, slot, &intent.fields.cluster.older_sharers)?;
        let (spec, _) = service.template(slot);
        Some(PlacedWriter {
            name,
            node,
            program: Program::of(spec),
            mounts: expand_mounts(intent, name, spec, slot, node),
            description,
        })
    }

    pub(super) fn accesses(&self) -> Vec<Access<'_>> {
        Access::list(self.name, self.program, &self.description, &self.mounts)
    }
}

/// The mounts of a task with their templates expanded, and then its kept volumes.
pub(super) fn expand_mounts(intent: &Intent, name: &Name, spec: &ServiceSpec, slot: u32, node: NodeId) -> Vec<Mount> {
    let task = TaskContext {
        intent,
        service: name,
        spec,
        slot,
        node,
        run: None,
    };
    let mut mounts = spec.run().mounts.clone();
    for mount in &mut mounts {
        for text in mount.driver_options.values_mut().chain([&mut mount.source]) {
            *text = task.fill(text);
        }
    }

    for (target, volume) in unnamed_of_slot(intent, name, slot).into_iter().flatten() {
        if mount_at(&mounts, target).is_none_or(is_unnamed_volume) {
            mounts.push(Mount {
                source: volume.name.clone(),
                target: target.clone(),
                ..Mount::default()
            });
        }
    }
    mounts
}

/// Names the files of a mount: by their export or device, or else by their volume or path.
fn name_files(mount: &Mount) -> String {
    match device_of(&mount.driver_options) {
        Some(device) => format!("{device}/{}", mount.subpath.as_deref().unwrap_or_default()),
        None => source_of(mount),
    }
}

/// How the files of two mounts relate, to judge by their names.
pub(super) fn compare_names(first: &Mount, second: &Mount) -> Option<Overlap> {
    let mut names = [name_files(first), name_files(second)];
    // A service that declares a volume as external does not repeat its options.
    if first.source == second.source {
        names = [source_of(first), source_of(second)];
    }

    if Path::new(&names[0]) == Path::new(&names[1]) {
        Some(Overlap::Same)
    } else {
        handover::is_nested(&names[0], &names[1]).then_some(Overlap::Nested)
    }
}

/// Whether other nodes reach the files that `mount` has on `node`, by its options or by the register.
pub fn is_on_shared_storage(intent: &Intent, mount: &Mount, node: NodeId) -> bool {
    match Storage::of(mount) {
        Storage::Shared => return true,
        // The register calls files in memory unbound too.
        Storage::Node if mount.driver_options.get("type").is_none_or(|kind| kind != "tmpfs") => {}
        _ => return false,
    }

    // The leader gives a socket, pipe or device an empty list of writers.
    let is_shared = |copy: &VolumeCopy| copy.state == CopyState::Unbound && copy.writers.is_none();
    match find_copy(intent, &mount.source, node) {
        Some(copy) => is_shared(copy),
        None => copies(intent, &mount.source).any(|(_, copy)| is_shared(copy)),
    }
}

/// Whether a task of the service writes to shared storage, or will once it is placed.
pub fn writes_to_shared_storage(intent: &Intent, name: &Name, service: &Service) -> bool {
    if templates(service).all(|spec| written_mounts(spec.run()).next().is_none()) {
        return false;
    }

    let placed = intent.placements.get(name).into_iter().chain(intent.leaving.get(name));
    let placed = placed
        .flatten()
        .flat_map(|(node, slots)| slots.iter().map(|slot| (slot, *node)));
    let mut tasks = Vec::from_iter(placed);
    if tasks.is_empty() {
        // No node has this id.
        tasks.push((1, NodeId(0)));
    }
    tasks.into_iter().any(|(slot, node)| {
        let mounts = expand_mounts(intent, name, service.template(slot).0, slot, node);
        let mut written = mounts.iter().filter(|mount| !mount.read_only);
        written.any(|mount| is_on_shared_storage(intent, mount, node))
    })
}

/// Whether the tasks of a removed service may have written to files with one of these `names`.
pub(super) fn may_have_written(writers: &Writers, names: &[&str]) -> bool {
    let may_be_same =
        |source: &String| source.contains("{{") || names.iter().any(|name| handover::is_nested(name, source));
    writers.sources.is_empty() || writers.sources.iter().any(may_be_same)
}

pub(crate) fn describe_source(mount: &Mount) -> String {
    match mount.kind {
        MountKind::Bind => mount.source.clone(),
        _ => format!("the volume {}", mount.source),
    }
}

/// Returns the pairs of services whose placed tasks a rule keeps from writing to the same files at once.
pub(crate) fn find_rival_pairs(intent: &Intent) -> BTreeSet<(Name, Name)> {
    // Only twins and the two sides of a handover can be rivals, so no other pairs are compared.
    let mut by_program_and_files: BTreeMap<_, Vec<&Name>> = BTreeMap::new();
    let mut pairs = BTreeSet::new();

    for (name, service) in &intent.services {
        let spec = &service.spec;
        let mut siblings = Relation::Replaces.read(spec);
        siblings.extend(handover::read(spec).into_keys());
        let mut others = BTreeSet::from_iter(&siblings);
        for mount in written_mounts(spec.run()) {
            let files = name_files(mount).trim_end_matches('/').to_owned();
            let group = by_program_and_files.entry((Program::of(spec), files)).or_default();
            others.extend(group.iter().copied());
            group.push(name);
        }

        others.remove(name);
        others.retain(|other| are_rivals(intent, name, other));
        pairs.extend(others.into_iter().map(|other| (name.clone(), other.clone())));
    }
    pairs
}

/// Compares one task of each service: on a node that has both, or else anywhere.
fn are_rivals(intent: &Intent, name: &Name, other: &Name) -> bool {
    let mut our_nodes = intent.placements.get(name).into_iter().flat_map(|placed| placed.keys());
    let common_node = our_nodes.find(|node| intent.slots(other, **node).is_some()).copied();
    let [Some(task), Some(other_task)] = [name, other].map(|service| {
        let (slot, node) = first_task(intent, service, common_node)?;
        PlacedWriter::new(intent, service, slot, node)
    }) else {
        return false;
    };

    let their_accesses = other_task.accesses();
    task.accesses().iter().any(|ours| {
        their_accesses.iter().any(|theirs| {
            // Between nodes, only the policy `stay` separates writers, and only shared storage brings them together.
            let is_checked = common_node.is_some()
                || ((ours.writer.is_strict || theirs.writer.is_strict)
                    && is_on_shared_storage(intent, ours.mount, task.node));
            let overlap = compare_names(ours.mount, theirs.mount);
            let rivalry = overlap.and_then(|overlap| Rivalry::find(ours, theirs, overlap));
            is_checked && rivalry.is_some_and(|rivalry| rivalry.is_enforced)
        })
    })
}

/// The slot and node of the service's first task that has not ended for good, on `node` or else on its first node.
fn first_task(intent: &Intent, name: &Name, node: Option<NodeId>) -> Option<(u32, NodeId)> {
    let node = node.or(intent.placements.get(name)?.keys().next().copied())?;
    let slots = intent.slots(name, node)?;
    let slot = slots.iter().find(|slot| logged_end(intent, name, *slot).is_none())?;
    Some((slot, node))
}
