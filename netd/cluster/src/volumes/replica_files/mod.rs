//! Reads the record of where each replica's files are. The state machine writes it.
//!
//! An [`Entry`] says that a replica has, or has had, a volume or bind at some path on some node. A *predecessor* of a
//! service is one of its stack that was removed or has left the stack's file. See "The files of replicas" in
//! docs/design/volumes.md.
//!
//! - `expected` lists the files that a task must not start without.
//! - `mount_changes` keeps a replica serving while its update is held.
//! - `questions` lists what the leader asks the nodes, and draws conclusions from their responses.
//! - `servers` lists the tasks on other nodes that may be a database's first server.
//! - `successors` finds the services that wait for a removed one's files.
//! - `relocation` checks a move, a release, or the choice of another copy.
//! - `abandoned` names the files that replicas go on without.
//!
//! The record covers every policy, and global services too. The state of an entry says what its files are to the
//! replica:
//!
//! - `placed`: the replica was sent there, and its task may have written. With `stay`, it waits if that node dies.
//! - `current`: the node has reported the task's start, so these files are the replica's data.
//! - `orphaned`: the service was removed. A new service of the stack may succeed it.
//! - `left`: the replica has gone on without them. Such an entry holds no task, but may lead a new service there.
//! - `released`: the user has given them up. This lasts until the replica's next update, its start on a new directory,
//!   or the start of its successor.
//! - `shared`: they are not on the node's disk.
//! - `unmounted`: they are on a server, and the replica no longer has them on that node. Rule 2 holds until it starts again.
//!
//! A predecessor that is created again stays a predecessor until a file with both services is deployed. A stored state
//! that lacks the record gets it from the placements and the register, so services that were removed before then have
//! no entry.

mod abandoned;
mod expected;
mod mount_changes;
mod questions;
mod relocation;
mod servers;
mod successors;

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::{self, DataRules, MAX_SLOTS},
    handover::departed_siblings,
    intent::Service,
    pushed_image,
    replica_files::{FilesState, RecordedFiles, ReplicaFiles},
    spec::{Mode, image},
    storage::{Storage, writes_data},
    task_data::{mount_at, normalize_target},
};

pub(super) use abandoned::abandoned_files;
pub use expected::expected_files;
pub use mount_changes::before_mount_change;
pub(crate) use mount_changes::{OtherUsers, Replica, drop_unused_templates};
pub use questions::{FileFinding, FileOutcome, FileQuestion, file_questions};
pub use relocation::{FilesToLeave, FilesToRelease, refuse_gone_files, refuse_held_update};
pub(crate) use servers::next_turns;
pub(super) use servers::turn_of;
pub use successors::note_waiting_successors;
pub(crate) use successors::{successors_on_other_copy, waiting_successors};

use super::{is_on_shared_storage, mounts::is_bind, scope::is_surge, unnamed};
pub(crate) use crate::replica_record::{replica_key, stack_of};
use crate::{files::TaskContext, stored::Rules};

/// Whether the record follows the service's replicas. A job has none that last, and only netd-run reports files.
pub(crate) fn is_recorded(spec: &ServiceSpec) -> bool {
    spec.job.is_none() && spec.runner.is_none() && (spec.mode == Mode::Global || spec.replicas <= MAX_SLOTS)
}

/// Whether a task of `spec` can change files that outlive it.
pub(crate) fn writes_files(intent: &Intent, name: &Name, spec: &ServiceSpec) -> bool {
    spec.run().mounts.iter().any(writes_data) || unnamed::has_unnamed(intent, name, spec)
}

/// Whether the service's replicas wait for `source`. Until the upgrade is finished, the cluster's setting `stay` covers
/// no binds.
pub(crate) fn stays_with(intent: &Intent, spec: &ServiceSpec, source: &str) -> bool {
    match DataRules::of(intent, spec) {
        DataRules::Move => false,
        rules => rules.covers_all_data() || !is_bind(source) || spec.volumes.is_some(),
    }
}

/// Returns the value of [`RecordedFiles::kept_for`]: the image's name without registry and tag, or else the program.
pub(crate) fn program_name(spec: &ServiceSpec) -> &str {
    match spec.run().image.as_deref() {
        // A build names its image after the service, so a rename changes that name too.
        Some(reference) if reference.starts_with(pushed_image::PREFIX) => pushed_image::PREFIX,
        Some(reference) => {
            let tagged = image::without_digest(reference).rsplit('/').next().unwrap_or(reference);
            tagged.split_once(':').map_or(tagged, |(name, _tag)| name)
        }
        None => spec.command.first().map_or("", String::as_str),
    }
}

/// A volume or bind of one task, with its templates filled in.
pub(crate) struct TaskMount {
    pub(crate) target: String,
    pub(crate) source: String,
    /// Always `None` until the upgrade is finished.
    pub(crate) subpath: Option<String>,
    pub(crate) writes: bool,
    pub(crate) is_unnamed: bool,
}

impl TaskMount {
    pub(crate) fn leads_to(&self, files: &RecordedFiles) -> bool {
        self.has_files_of(files) && self.target == files.target
    }

    fn has_files_of(&self, files: &RecordedFiles) -> bool {
        self.source == files.source && self.subpath == files.subpath
    }
}

/// Returns the mounts that a slot has on `node`. Until an update reaches the slot, these are its old ones.
pub(crate) fn task_mounts(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> Vec<TaskMount> {
    let (spec, _generation) = service.template(slot);
    mounts_by_spec(intent, name, spec, slot, node)
}

/// Returns the mounts that a slot would have on `node` if it ran `spec`.
pub(crate) fn mounts_by_spec(
    intent: &Intent,
    name: &Name,
    spec: &ServiceSpec,
    slot: u32,
    node: NodeId,
) -> Vec<TaskMount> {
    let task = TaskContext {
        intent,
        service: name,
        spec,
        slot,
        node,
        run: None,
    };

    let mut mounts = Vec::new();
    for mount in spec.run().mounts.iter().filter(|mount| Storage::of(mount).is_data()) {
        let source = task.fill(&mount.source);
        let target = normalize_target(&task.fill(&mount.target));
        let subpath = mount.subpath.as_deref().filter(|_| Rules::of(intent).records_subpaths);
        let subpath = subpath.map(|path| normalize_target(path).split_off(1));
        // What remains of a template differs for each start of the task.
        if !source.contains("{{") && !target.contains("{{") {
            mounts.push(TaskMount {
                target,
                source,
                subpath: subpath.filter(|path| !path.is_empty()),
                writes: !mount.read_only,
                is_unnamed: false,
            });
        }
    }

    for (target, mount) in unnamed::mounted(intent, name, spec, slot) {
        mounts.push(TaskMount {
            target: target.clone(),
            source: mount.source,
            subpath: None,
            writes: mount.writes,
            is_unnamed: true,
        });
    }
    mounts
}

fn with_subpath(source: &str, subpath: Option<&str>) -> String {
    subpath.map_or_else(|| source.to_owned(), |subpath| format!("{source}/{subpath}"))
}

/// Some recorded files, with their replica.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) replica: &'a ReplicaFiles,
    pub(crate) files: &'a RecordedFiles,
}

impl<'a> Entry<'a> {
    /// Returns the service that has the replica now, if any.
    pub(crate) fn service<'i>(&self, intent: &'i Intent) -> Option<&'i Service> {
        let service = intent.services.get(&self.replica.service)?;
        (stack_of(&service.spec) == self.replica.stack && self.has_mode_of(&service.spec)).then_some(service)
    }

    pub(crate) fn has_mode_of(&self, spec: &ServiceSpec) -> bool {
        self.files.is_global == (spec.mode == Mode::Global)
    }

    /// Whether the replica would mount these files if it ran on their node.
    pub(crate) fn is_specified(&self, intent: &Intent) -> bool {
        self.service(intent).is_some_and(|service| {
            let mounts = task_mounts(
                intent,
                &self.replica.service,
                service,
                self.replica.slot,
                self.files.node,
            );
            mounts.iter().any(|mount| mount.leads_to(self.files))
        })
    }

    /// Whether the replica's service was removed, or its newest specification lacks these files.
    pub(crate) fn is_given_up(&self, intent: &Intent) -> bool {
        let Entry { replica, files } = self;
        self.service(intent).is_none_or(|service| {
            let mounts = mounts_by_spec(intent, &replica.service, &service.spec, replica.slot, files.node);
            !mounts.iter().any(|mount| mount.leads_to(files))
        })
    }

    /// Whether the replica is placed on the node of these files, and mounts them.
    pub(crate) fn is_mounted(&self, intent: &Intent) -> bool {
        let slot = self.replica.slot;
        let is_placed = intent
            .slots(&self.replica.service, self.files.node)
            .is_some_and(|slots| slots.contains(slot));
        is_placed && self.service(intent).is_some_and(|service| !is_surge(service, slot)) && self.is_specified(intent)
    }

    /// Whether `service` keeps these files on shared storage and not in memory, under rule 2.
    pub(crate) fn is_on_server_for(&self, intent: &Intent, service: &Service) -> bool {
        let (spec, _) = service.template(self.replica.slot);
        let mount = mount_at(&spec.run().mounts, &self.files.target);
        DataRules::is_stay_in_finished_cluster(intent, &service.spec)
            && mount.is_some_and(|mount| is_on_shared_storage(intent, mount, self.files.node))
    }

    /// Whether these are, or may be, the latest files of their replica.
    pub(crate) fn is_protected(&self) -> bool {
        matches!(
            self.files.state,
            FilesState::Placed | FilesState::Current | FilesState::Orphaned
        )
    }

    /// Whether the directory is known to have been in use, and has not been given up.
    fn has_held_files(&self) -> bool {
        let files = self.files;
        files.state == FilesState::Current || (files.state == FilesState::Placed && files.directory.is_some())
    }

    /// Whether the replica has run with these files at `target`, and still has them there.
    fn has_run_at(&self, target: &str) -> bool {
        self.files.target == target && self.has_run()
    }

    /// Whether the replica has run with these files, and has not left them.
    fn has_run(&self) -> bool {
        matches!(
            self.files.state,
            FilesState::Current | FilesState::Released | FilesState::Shared
        )
    }

    /// Whether the replica was sent to these files, but the leader has not seen it start on them.
    pub(crate) fn is_unwitnessed(&self) -> bool {
        self.files.state == FilesState::Placed || self.files.is_unwitnessed
    }

    /// Whether the replica had been seen on these files when its service was removed.
    fn is_witnessed_orphan(&self) -> bool {
        self.files.state == FilesState::Orphaned && !self.files.is_unwitnessed
    }

    /// Whether this replica and that of `other` have both had their common directory as their data.
    ///
    /// That is no takeover, since a start ends the entries of those services that have given the directory up.
    pub(crate) fn has_shared_with(&self, other: &Entry<'_>) -> bool {
        match self.files.state {
            FilesState::Current => other.files.state != FilesState::Placed,
            _ => self.is_witnessed_orphan() && other.is_witnessed_orphan() && self.replica.stack == other.replica.stack,
        }
    }

    /// Whether they belong to a predecessor of the service `name`, or to that service in another mode.
    pub(crate) fn is_of_predecessor(&self, intent: &Intent, name: &Name, spec: &ServiceSpec) -> bool {
        let is_removed = self.files.state == FilesState::Unmounted && self.service(intent).is_none();
        if self.files.state == FilesState::Orphaned || is_removed {
            return true;
        }
        if self.replica.service == *name {
            return !self.has_mode_of(spec);
        }
        departed_siblings(spec).contains(&self.replica.service)
    }

    /// Whether the replica has the number `slot`. Between a global and a replicated service, any number fits.
    pub(crate) fn fits_slot(&self, spec: &ServiceSpec, slot: u32) -> bool {
        self.replica.slot == slot || !self.has_mode_of(spec)
    }

    /// Whether both entries describe one directory. A server has the same one for all nodes.
    pub(crate) fn has_directory_of(&self, other: &Entry<'_>) -> bool {
        let is_on_server = [self, other]
            .iter()
            .any(|entry| entry.files.state == FilesState::Unmounted);
        (self.files.node == other.files.node || is_on_server)
            && self.files.source == other.files.source
            && self.files.subpath == other.files.subpath
    }

    /// Returns their source, followed by their subpath.
    pub(crate) fn path(&self) -> String {
        with_subpath(&self.files.source, self.files.subpath.as_deref())
    }

    /// Identifies the directory.
    pub(crate) fn location(&self) -> (NodeId, &'a str) {
        (self.files.node, &self.files.source)
    }

    pub(crate) fn hostname(&self, intent: &'a Intent) -> &'a str {
        intent
            .nodes
            .get(&self.files.node)
            .map_or(&self.files.hostname, |node| &node.hostname)
    }

    /// Returns the command by which the user gives these files up.
    pub(crate) fn release_command(&self, intent: &'a Intent) -> String {
        let RecordedFiles { target, source, .. } = self.files;
        data_rules::release_command(&self.replica.service, target, self.hostname(intent), Some(source))
    }
}

pub(crate) fn entries_of(replica: &ReplicaFiles) -> impl Iterator<Item = Entry<'_>> {
    replica.files.iter().map(move |files| Entry { replica, files })
}

pub(crate) fn all_entries(intent: &Intent) -> impl Iterator<Item = Entry<'_>> {
    intent.fields.cluster.replica_files.values().flat_map(entries_of)
}

pub(crate) fn service_entries<'a>(intent: &'a Intent, stack: &str, service: &Name) -> Vec<Entry<'a>> {
    entries_with_prefix(intent, stack, &format!("{stack}/{service}/"))
}

/// Returns the files on which the service's replicas have last run, and for which `next` has another volume or bind at
/// the same path. Files that `next` mounts elsewhere do not count.
pub fn files_replaced_by<'a>(intent: &'a Intent, name: &Name, next: &ServiceSpec) -> Vec<&'a RecordedFiles> {
    let mut replaced = Vec::new();
    for Entry { replica, files } in service_entries(intent, stack_of(next), name) {
        let is_wanted = next.mode == Mode::Global || replica.slot <= next.replicas;
        if files.state != FilesState::Current || !is_wanted {
            continue;
        }

        let mounts = mounts_by_spec(intent, name, next, replica.slot, files.node);
        let is_kept = mounts.iter().any(|mount| mount.has_files_of(files));
        let writes_at_path = |mount: &TaskMount| mount.writes && !mount.is_unnamed && mount.target == files.target;
        if !is_kept && mounts.iter().any(writes_at_path) {
            replaced.push(files);
        }
    }
    replaced
}

/// Returns the entries of a stack. A `service` without a stack has only its own.
pub(crate) fn stack_entries<'a>(intent: &'a Intent, stack: &str, service: &Name) -> Vec<Entry<'a>> {
    if stack.is_empty() {
        return service_entries(intent, stack, service);
    }
    entries_with_prefix(intent, stack, &format!("{stack}/"))
}

fn entries_with_prefix<'a>(intent: &'a Intent, stack: &str, prefix: &str) -> Vec<Entry<'a>> {
    let following = intent.fields.cluster.replica_files.after(Some(prefix.to_owned()));
    following
        .take_while(|(key, _)| key.starts_with(prefix))
        // A stack's name is the value of a label, and may contain a slash itself.
        .filter(|(_, replica)| replica.stack == stack)
        .flat_map(|(_, replica)| entries_of(replica))
        .collect()
}
