//! Makes the record of files follow services and their placements, after each command.
//!
//! A task may write as soon as it is placed, and its node may die before the leader hears of that. So the command that
//! places a replica also records its mounts.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    Intent, Map, Name, NodeId, Shared,
    data_rules::DataRules,
    fields::ClusterFields,
    intent::{Placed, Service},
    register::CopyState,
    replica_files::{DirectoryId, FilesState, RecordedFiles, ReplicaFiles},
    spec::Mode,
};

use super::State;
use crate::{
    stored::Rules,
    volumes::{
        self, UnnamedUse, Use,
        replica_files::{
            Entry, TaskMount, all_entries, entries_of, is_recorded, program_name, service_entries, stack_entries,
            stack_of, task_mounts, writes_files,
        },
    },
};

/// The parts of the intent that the record follows, as they were before a command. Copies of a [`Map`] are free.
#[derive(Default)]
pub(in crate::state) struct RecordInputs {
    has_record: bool,
    node_count: usize,
    /// The cluster's settings, its register, and the record itself.
    cluster: Shared<ClusterFields>,
    services: Map<Name, Service>,
    placements: Map<Name, Shared<Placed>>,
}

impl RecordInputs {
    /// Whether a command has changed the cluster's rules for data, or the record of a volume on shared storage.
    pub(in crate::state) fn may_need_new_fences(&self, intent: &Intent) -> bool {
        let now = &intent.fields.cluster;
        let changed = self.cluster.register.volumes.diff(&now.register.volumes);
        let mut copies = changed
            .filter_map(|(_, _, new)| new)
            .flat_map(|record| record.copies.values());
        Rules::of(intent).fences_shared_storage
            && (!Rules::of_cluster(&self.cluster).fences_shared_storage
                || self.cluster.volumes != now.volumes
                || copies.any(|copy| copy.state == CopyState::Unbound))
    }

    pub(in crate::state) fn of(intent: &Intent) -> RecordInputs {
        // The command that finishes the upgrade then finds all services new.
        if !Rules::of(intent).records_replica_files {
            return RecordInputs::default();
        }
        RecordInputs {
            has_record: true,
            node_count: intent.nodes.len(),
            services: intent.services.clone(),
            placements: intent.placements.clone(),
            cluster: intent.fields.cluster.clone(),
        }
    }
}

impl State {
    /// Updates the entries of the services that a command has changed.
    pub(in crate::state) fn update_replica_files(&mut self, index: u64, before: &RecordInputs) {
        let rules = Rules::of(&self.intent);
        if !rules.records_replica_files {
            return;
        }

        if before.has_record && !Rules::of_cluster(&before.cluster).records_subpaths && rules.records_subpaths {
            self.complete_stored_entries(index);
        }

        let intent = self.intent();
        if !before.has_record {
            self.record_users_of_register(index, &intent);
        }

        let unnamed_volumes = &intent.fields.cluster.unnamed_volumes;
        let mut changed = BTreeSet::from_iter(before.services.diff(&intent.services).map(|(name, ..)| name));
        changed.extend(before.placements.diff(&intent.placements).map(|(name, ..)| name));
        changed.extend(
            before
                .cluster
                .unnamed_volumes
                .diff(unnamed_volumes)
                .map(|(name, ..)| name),
        );
        for &name in &changed {
            if let Some(old) = before.services.get(name) {
                for entry in service_entries(&intent, stack_of(&old.spec), name) {
                    match next_state(&intent, entry, old) {
                        Some(state) if state == entry.files.state => {}
                        Some(state) => self.set_files_state(index, entry, state),
                        None => self.remove_files(index, entry),
                    }

                    // A node may be about to report that the old task has started on these files. That would pass for
                    // the start of the new one, and end the protection of the files which the new one lacks.
                    // The new task may come from an update, or from a service that is removed and created in quick succession.
                    let is_orphaned_again = entry.files.state == FilesState::Orphaned
                        && entry.has_mode_of(&old.spec)
                        && !intent.services.contains_key(name);
                    if is_orphaned_again || outlasts_dropped_files(&intent, entry, old) {
                        self.edit_files(index, entry, |files| files.revision = index);
                    }
                }
            }
            self.record_placed_replicas(index, &intent, name);
        }

        if intent.nodes.len() < before.node_count {
            self.forget_removed_nodes(index);
        }

        if DataRules::can_hold_in_full(&before.cluster) || DataRules::can_hold_in_full(&intent.fields.cluster) {
            let records = before.cluster.replica_files.diff(&intent.fields.cluster.replica_files);
            changed.extend(records.filter_map(|(_, old, new)| Some(&new.or(old)?.service)));
            // Most commands concern no files, and need no visit of the record.
            let concerns_files =
                before.cluster != self.intent.fields.cluster || changed.iter().any(|name| has_entries(&intent, name));
            if concerns_files {
                self.update_mount_changes(index, &changed);
            }
        }
    }

    /// Adds the subpaths to the entries, and has the nodes asked again about shared volumes. Until the upgrade is
    /// finished, the record takes the volumes of every plug-in for shared.
    fn complete_stored_entries(&mut self, index: u64) {
        let intent = self.intent();
        for entry in all_entries(&intent) {
            let Entry { replica, files } = entry;
            let Some(service) = entry.service(&intent) else {
                continue;
            };
            let subpath = task_mounts(&intent, &replica.service, service, replica.slot, files.node)
                .into_iter()
                .find(|mount| mount.source == files.source && mount.target == files.target)
                .and_then(|mount| mount.subpath);
            self.edit_files(index, entry, |files| {
                files.subpath = subpath;
                if files.state == FilesState::Shared && !volumes::is_bind(&files.source) {
                    files.state = FilesState::Placed;
                }
            });
        }
    }

    pub(super) fn record_placed_replicas(&mut self, index: u64, intent: &Intent, name: &Name) {
        let Some(service) = intent.services.get(name).filter(|service| is_recorded(&service.spec)) else {
            return;
        };
        if !volumes::templates(service).any(|spec| writes_files(intent, name, spec)) {
            return;
        }

        let recorded = service_entries(intent, stack_of(&service.spec), name);
        let recorded = BTreeSet::from_iter(
            recorded
                .iter()
                .map(|entry| (entry.location(), entry.files.target.as_str())),
        );
        let known_directories = LazyCell::new(|| find_known_directories(intent, name, service));

        for (node, slots) in intent.placements.get(name).into_iter().flatten() {
            for slot in slots.iter().filter(|slot| !volumes::is_surge(service, *slot)) {
                let replica = ReplicaFiles::new(stack_of(&service.spec).to_owned(), name.clone(), slot);
                for mount in task_mounts(intent, name, service, slot, *node)
                    .into_iter()
                    .filter(|mount| mount.writes)
                {
                    let mut files = new_files(service, slot, *node, mount);
                    // The replica must wait if these files are gone, also once their present user has left them.
                    let location = (*node, files.source.as_str());
                    if !recorded.contains(&(location, files.target.as_str())) {
                        files.directory = known_directories.get(&location).copied();
                    }

                    let entry = Entry {
                        replica: &replica,
                        files: &files,
                    };
                    self.edit_files(index, entry, |stored| {
                        stored.kept_for.clone_from(&files.kept_for);
                        if stored.state == FilesState::Unmounted {
                            stored.state = FilesState::Placed;
                        }
                    });
                }
            }
        }
    }

    /// Records an unnamed volume that `node` has just reported, if the register has accepted it.
    ///
    /// The placement does not lead to it if the replica has lost that node, or if an update has hidden the volume.
    pub(in crate::state) fn record_kept_files(&mut self, index: u64, node: NodeId, found: &UnnamedUse) {
        let intent = self.intent();
        let Some(service) = intent
            .services
            .get(&found.service)
            .filter(|service| is_recorded(&service.spec))
        else {
            return;
        };
        let is_registered = volumes::find_copy(&intent, &found.volume, node)
            .is_some_and(|copy| volumes::contains_slot(&copy.users, &found.service, found.slot));
        if !Rules::of(&intent).records_replica_files || !is_registered || volumes::is_surge(service, found.slot) {
            return;
        }

        let mount = TaskMount {
            target: found.target.clone(),
            source: found.volume.clone(),
            subpath: None,
            writes: true,
            is_unnamed: true,
        };
        let entry = Entry {
            replica: &ReplicaFiles::new(stack_of(&service.spec).to_owned(), found.service.clone(), found.slot),
            files: &new_files(service, found.slot, node, mount),
        };
        self.edit_files(index, entry, |_| {});

        // The replica may just have been sent away as one without data. It would now wait for a node that it avoids.
        if volumes::stays(&intent, &service.spec)
            && let Some(nodes) = self.avoided.get_mut(&found.service)
        {
            nodes.remove(&node);
            self.avoided.retain(|_, nodes| !nodes.is_empty());
        }
    }

    /// Records that the user has chosen the copy on `node` for a removed service, whose own entry has ended.
    ///
    /// If that service were created again, it would otherwise go to the files of its removed successor.
    pub(in crate::state) fn record_choice_for_removed(&mut self, index: u64, used: &Use, node: NodeId) {
        let intent = self.intent();
        if intent.services.contains_key(&used.service) {
            return;
        }

        let orphans = Vec::from_iter(all_entries(&intent).filter(|entry| {
            entry.files.state == FilesState::Orphaned
                && entry.files.source == used.volume
                && entry.replica.slot == used.slot
                && !entry.files.is_global
        }));
        if orphans
            .iter()
            .any(|entry| entry.replica.service == used.service || entry.files.node == node)
        {
            return;
        }

        for successor in orphans {
            // Without an entry, only the prefix of its name tells the stack of `used.service`. That takes a service of
            // `shop_eu` for one of `shop`, whose next service may then have to choose between the two copies.
            let prefix = format!("{}_", successor.replica.stack);
            if successor.replica.service.as_str().starts_with(&prefix) && !used.service.as_str().starts_with(&prefix) {
                continue;
            }

            let mut files = RecordedFiles::new(successor.files.target.clone(), used.volume.clone(), node);
            files.state = FilesState::Orphaned;
            let entry = Entry {
                replica: &ReplicaFiles::new(successor.replica.stack.clone(), used.service.clone(), used.slot),
                files: &files,
            };
            self.edit_files(index, entry, |files| files.state = FilesState::Orphaned);
        }
    }

    /// Starts the record of an upgraded cluster. Only the register knows the replicas that wait or are scaled away.
    fn record_users_of_register(&mut self, index: u64, intent: &Intent) {
        for (source, record) in &intent.register().volumes {
            for (node, copy) in &record.copies {
                for (name, slots) in &copy.users {
                    for slot in slots {
                        self.record_user(index, intent, (name, *slot), source, *node);
                    }
                }
            }
        }
    }

    fn record_user(&mut self, index: u64, intent: &Intent, (name, slot): (&Name, u32), source: &str, node: NodeId) {
        let Some(service) = intent.services.get(name) else {
            return;
        };
        if !is_recorded(&service.spec) || service.spec.mode == Mode::Global {
            return;
        }

        let replica = ReplicaFiles::new(stack_of(&service.spec).to_owned(), name.clone(), slot);
        for mount in task_mounts(intent, name, service, slot, node) {
            if mount.writes && mount.source == source {
                let mut files = new_files(service, slot, node, mount);
                files
                    .hostname
                    .extend(volumes::find_copy(intent, source, node).map(|copy| copy.hostname.as_str()));
                let entry = Entry {
                    replica: &replica,
                    files: &files,
                };
                self.edit_files(index, entry, |files| files.state = FilesState::Current);
            }
        }
    }

    /// Keeps only those entries of removed nodes for which a replica may have to wait. A global service's replica ends
    /// with its node.
    fn forget_removed_nodes(&mut self, index: u64) {
        let intent = self.intent();
        for entry in all_entries(&intent).filter(|entry| !intent.nodes.contains_key(&entry.files.node)) {
            if entry.files.is_global || !matches!(entry.files.state, FilesState::Current | FilesState::Orphaned) {
                self.remove_files(index, entry);
            }
        }
    }
}

fn has_entries(intent: &Intent, name: &Name) -> bool {
    let service = intent.services.get(name);
    service.is_some_and(|service| !service_entries(intent, stack_of(&service.spec), name).is_empty())
}

/// Returns the directories in use that the service's mounts may lead to. Those of a bind may be another stack's.
fn find_known_directories<'a>(
    intent: &'a Intent,
    name: &Name,
    service: &Service,
) -> BTreeMap<(NodeId, &'a str), DirectoryId> {
    let has_bind = service
        .spec
        .run()
        .mounts
        .iter()
        .any(|mount| volumes::is_bind(&mount.source));
    let entries = if has_bind {
        all_entries(intent).collect()
    } else {
        stack_entries(intent, stack_of(&service.spec), name)
    };

    let in_use = entries
        .iter()
        .filter(|entry| matches!(entry.files.state, FilesState::Placed | FilesState::Current));
    in_use
        .filter_map(|entry| Some((entry.location(), entry.files.directory?)))
        .collect()
}

fn new_files(service: &Service, slot: u32, node: NodeId, mount: TaskMount) -> RecordedFiles {
    let mut files = RecordedFiles::new(mount.target, mount.source, node);
    files.subpath = mount.subpath;
    files.is_global = service.spec.mode == Mode::Global;
    files.kept_for = mount
        .is_unnamed
        .then(|| program_name(service.template(slot).0).to_owned());
    files
}

/// Returns the state of an entry after a change of its service from `old`, or `None` if the entry ends.
fn next_state(intent: &Intent, entry: Entry<'_>, old: &Service) -> Option<FilesState> {
    let slot = entry.replica.slot;
    match (entry.files.state, entry.service(intent)) {
        (FilesState::Placed | FilesState::Shared, _) if has_left_server(intent, entry, old) => {
            Some(FilesState::Unmounted)
        }
        (FilesState::Released | FilesState::Shared, _) if !entry.is_mounted(intent) => None,
        // The update that followed the release has kept the files, so they are protected again.
        (FilesState::Released, Some(new)) if new.template(slot).1 != old.template(slot).1 => Some(FilesState::Placed),
        (FilesState::Placed | FilesState::Current, _) if !is_still_in_stack(intent, entry) => {
            Some(FilesState::Orphaned)
        }
        // Nothing holds this update, and a later change of the settings must not stop the task that it starts.
        (FilesState::Current, Some(new))
            if DataRules::of(intent, &new.spec) != DataRules::Stay && !keeps_source(intent, entry, new) =>
        {
            Some(FilesState::Left)
        }
        (state, _) => Some(state),
    }
}

/// Whether the replica no longer mounts these files on shared storage. One that has only waited for another stack there
/// has no claim to them.
fn has_left_server(intent: &Intent, entry: Entry<'_>, old: &Service) -> bool {
    let is_of_other_stack = || {
        all_entries(intent).any(|other| {
            other.files.state == FilesState::Shared
                && other.replica.stack != entry.replica.stack
                && other.path() == entry.path()
        })
    };
    !entry.is_mounted(intent)
        && entry.is_on_server_for(intent, old)
        && (entry.files.state == FilesState::Shared || !is_of_other_stack())
}

/// Whether an update has just reached the entry's replica, which keeps these files but loses protected ones.
fn outlasts_dropped_files(intent: &Intent, entry: Entry<'_>, old: &Service) -> bool {
    let slot = entry.replica.slot;
    entry
        .service(intent)
        .is_some_and(|new| new.template(slot).1 != old.template(slot).1)
        && entry.is_mounted(intent)
        && entries_of(entry.replica).any(|other| other.is_protected() && !other.is_specified(intent))
}

/// Whether the replica still mounts these files, or writes to them at another path. Rule 1 holds in both cases.
fn keeps_source(intent: &Intent, entry: Entry<'_>, service: &Service) -> bool {
    let Entry { replica, files } = entry;
    task_mounts(intent, &replica.service, service, replica.slot, files.node)
        .iter()
        .any(|mount| mount.leads_to(files) || (mount.writes && mount.source == files.source))
}

fn is_still_in_stack(intent: &Intent, entry: Entry<'_>) -> bool {
    let service = intent.services.get(&entry.replica.service);
    service.is_some_and(|service| stack_of(&service.spec) == entry.replica.stack)
}
