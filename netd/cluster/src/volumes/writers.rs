//! Describes the tasks that write to volumes and binds, and finds those that break a rule which does not hold.
//!
//! netd-run decides from such a description whether a task may start. This module sees only the intent, so it takes
//! files for the same if their names say so. netd-run's module `data_guard` explains that decision.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use model::{
    Intent, Name, NodeId, STACK_LABEL, ServiceSpec,
    api::{DataWriter, LeftBehind},
    data_rules::DataRules,
    data_sharing::{
        Program, Relation, device_of, has_share_label, holds_data, source_of, user_variables, written_mounts,
        written_sources,
    },
    handover,
    intent::{ObjectKey, Service, object_id},
    register::CopyState,
    replica_files::DirectoryWriter,
    rivalry::{Access, Overlap, Rivalry},
    spec::{Mount, MountKind},
    task_data::{is_system_path, is_unnamed_volume, mount_at},
};

use super::{
    mounts::{copies, find_copy},
    unnamed::unnamed_of_slot,
};
use crate::{files::TaskContext, job::logged_end};

/// With how many others a notice compares a service, if they all run one program on one source. Docker's clients ask
/// for the notices every second, so their cost must not grow with the square of the services.
const MAX_COMPARED: usize = 16;

/// Describes the task of a slot. Returns `None` if it writes to no named or kept volume, and to no bind.
///
/// `older_sharers` has the index of each service that shared its files before release 0.5.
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
    writer.guards_only_stacks = rules < DataRules::StayAll;
    writer.is_strict = rules == DataRules::Strict;
    writer.stack = newest.labels.get(STACK_LABEL).cloned();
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
    slot: u32,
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
            slot,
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
    match mount.driver_options.get("type").map(String::as_str) {
        Some("nfs" | "nfs4" | "cifs" | "smb3" | "ceph") => return true,
        // The register calls files in memory unbound too.
        Some("tmpfs") => return false,
        _ if is_system_path(&mount.source) => return false,
        _ => {}
    }

    match find_copy(intent, &mount.source, node) {
        Some(copy) => copy.state == CopyState::Unbound,
        None => copies(intent, &mount.source).any(|(_, copy)| copy.state == CopyState::Unbound),
    }
}

pub(super) fn describe_source(mount: &Mount) -> String {
    match mount.kind {
        MountKind::Bind => mount.source.clone(),
        _ => format!("the volume {}", mount.source),
    }
}

/// Returns a notice for each service that runs beside a rival, because the rule against that does not hold.
pub fn unguarded_writers(intent: &Intent) -> Vec<LeftBehind> {
    // Only twins and the two sides of a handover can be rivals, so no other pairs are compared.
    let mut by_program_and_files: BTreeMap<_, Vec<&Name>> = BTreeMap::new();
    let mut notices = Vec::new();

    for (name, service) in &intent.services {
        let spec = &service.spec;
        if written_mounts(spec.run()).next().is_none()
            || has_share_label(spec)
            || DataRules::of(intent, spec) == DataRules::Strict
        {
            continue;
        }

        let mut siblings = Relation::Replaces.read(spec);
        siblings.extend(handover::read(spec).into_keys());
        let mut others = BTreeSet::from_iter(&siblings);
        for mount in written_mounts(spec.run()) {
            let files = name_files(mount).trim_end_matches('/').to_owned();
            let group = by_program_and_files.entry((Program::of(spec), files)).or_default();
            others.extend(group.iter().rev().take(MAX_COMPARED).copied());
            group.push(name);
        }

        others.remove(name);
        notices.extend(
            others
                .into_iter()
                .find_map(|other| find_unguarded_pair(intent, name, other)),
        );
    }
    notices
}

/// Compares one task of each service: on a node that has both, or else anywhere.
fn find_unguarded_pair(intent: &Intent, name: &Name, other: &Name) -> Option<LeftBehind> {
    let our_nodes = intent.placements.get(name)?;
    let common_node = our_nodes
        .keys()
        .copied()
        .find(|node| intent.slots(other, *node).is_some());
    let (slot, node) = first_task(intent, name, common_node)?;
    let (other_slot, other_node) = first_task(intent, other, common_node)?;

    // Describing a task parses a handover for each of its siblings, most of which have no files in common with it.
    let their_mounts = data_mounts(intent, other, other_slot, other_node)?;
    let has_common_files = data_mounts(intent, name, slot, node)?
        .iter()
        .any(|ours| their_mounts.iter().any(|theirs| compare_names(ours, theirs).is_some()));
    if !has_common_files {
        return None;
    }

    let task = PlacedWriter::new(intent, name, slot, node)?;
    let other_task = PlacedWriter::new(intent, other, other_slot, other_node)?;

    let mut notice = None;
    for ours in task.accesses() {
        if common_node.is_none() && !is_on_shared_storage(intent, ours.mount, task.node) {
            continue;
        }
        for theirs in other_task.accesses() {
            let overlap = compare_names(ours.mount, theirs.mount);
            let Some(rivalry) = overlap.and_then(|overlap| Rivalry::find(&ours, &theirs, overlap)) else {
                continue;
            };
            // One of them waits, and says so itself. Between nodes, that takes strict protection.
            if rivalry.is_enforced && (common_node.is_some() || theirs.writer.is_strict) {
                return None;
            }

            let explanation = rivalry.explain(describe_source(ours.mount));
            notice.get_or_insert(LeftBehind {
                service: name.clone(),
                slot: task.slot,
                node: task.node,
                message: format!(
                    "{name}.{} runs beside {other}.{}, {explanation}",
                    task.slot, other_task.slot
                ),
                accepted: true,
            });
        }
    }
    notice
}

/// The slot and node of the service's first task that has not ended for good, on `node` or else on its first node.
fn first_task(intent: &Intent, name: &Name, node: Option<NodeId>) -> Option<(u32, NodeId)> {
    let node = node.or(intent.placements.get(name)?.keys().next().copied())?;
    let slots = intent.slots(name, node)?;
    let slot = slots.iter().find(|slot| logged_end(intent, name, *slot).is_none())?;
    Some((slot, node))
}

/// The expanded mounts of a task that hold data.
fn data_mounts(intent: &Intent, name: &Name, slot: u32, node: NodeId) -> Option<Vec<Mount>> {
    let (spec, _) = intent.services.get(name)?.template(slot);
    let mut mounts = expand_mounts(intent, name, spec, slot, node);
    mounts.retain(holds_data);
    Some(mounts)
}
