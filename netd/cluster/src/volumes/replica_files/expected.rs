//! Lists the files that a task must not start without. netd-run judges them by [`model::data_rules::check_files`].
//!
//! The files that a replica or its predecessor had at a path stop being expected once another service is newly placed
//! on them at that path, as the old database is during a major upgrade.

use std::{collections::BTreeSet, path::Path};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_rules::DataRules,
    data_sharing::Program,
    handover::{self, departed_siblings},
    intent::Service,
    replica_files::{Expectation, ExpectedFiles, FilesState, RecordedFiles},
    spec::Mode,
};

use super::{
    Entry, OtherUsers, Replica, TaskMount, is_recorded, is_surge, mounts_by_spec, program_name, servers::served_files,
    stack_entries, stack_of, stays_with, task_mounts,
};
use crate::{stored::Rules, volumes::templates};

/// A task, and the record of its stack.
struct Task<'a> {
    intent: &'a Intent,
    name: &'a Name,
    spec: &'a ServiceSpec,
    slot: u32,
    node: NodeId,
    /// An update has yet to reach the slot, so `mounts` are its old ones.
    is_pending: bool,
    mounts: Vec<TaskMount>,
    stack: Vec<Entry<'a>>,
}

/// Returns the expected files for the assignment of a slot on `node`. It lists only those whose rule holds.
///
/// The state machine calls this too, through `waiting_successors`, so a change here can alter how a log replays.
pub fn expected_files(intent: &Intent, name: &Name, service: &Service, slot: u32, node: NodeId) -> Vec<ExpectedFiles> {
    let spec = &service.spec;
    if DataRules::of(intent, spec) == DataRules::Move || spec.runner.is_some() || is_surge(service, slot) {
        return Vec::new();
    }

    let task = Task {
        intent,
        name,
        spec,
        slot,
        node,
        is_pending: service.rollout.as_ref().is_some_and(|rollout| rollout.is_pending(slot)),
        mounts: task_mounts(intent, name, service, slot, node),
        stack: stack_entries(intent, stack_of(spec), name),
    };

    // The first files that fail make the task's message. It should name those of its own service, or else of its own
    // program: two stores that are renamed together may both have had `/data`.
    let mut entries = task.stack.clone();
    entries.retain(|entry| task.must_find(entry) || task.no_empty_start(entry).is_some());
    entries.sort_by_key(|entry| {
        let is_of_same_program = entry.files.kept_for.as_deref() == Some(program_name(spec));
        (entry.replica.service != *name, !is_of_same_program)
    });

    let mut expected = Vec::from_iter(task.contested_files());
    for entry in &entries {
        let by_rule_1 = task.must_find(entry).then_some(Expectation::Mounted);
        for kind in by_rule_1.into_iter().chain(task.no_empty_start(entry)) {
            let mut files = ExpectedFiles::new(kind, entry.replica.service.clone(), entry.files, node);
            entry.hostname(intent).clone_into(&mut files.hostname);
            files.is_source_handed_over = kind == Expectation::Former && task.gets_handover_at(&entry.files.target);
            if kind == Expectation::Inherited
                && entry.replica.service != *name
                && entry.is_mounted(intent)
                && !task.has_service_run()
                && (entry.is_of_predecessor(intent, name, spec) || task.is_of_returned_predecessor(entry))
            {
                files.successor = Some(name.clone());
            }
            if !expected.contains(&files) {
                expected.push(files);
            }
        }
    }
    expected.extend(served_files(intent, name, service, slot, node));
    expected
}

impl Task<'_> {
    /// *Hand over* and *one server*, where they hold an update. The node would only apply them after it has stopped the old task.
    fn contested_files(&self) -> Option<ExpectedFiles> {
        let rival =
            Replica::with_mount_change(self.intent, self.name, self.slot)?.find_rival(&mut OtherUsers::default())?;
        let owner = rival.replica.service.clone();
        let mut files = ExpectedFiles::new(Expectation::Contested, owner, rival.files, self.node);
        rival.hostname(self.intent).clone_into(&mut files.hostname);
        files.successor = Some(self.name.clone());
        Some(files)
    }

    /// Rule 1. The files of other replicas count too: a job or a sidecar that started on a wiped volume would put
    /// files into it, which its owner would then take for its data.
    fn must_find(&self, entry: &Entry<'_>) -> bool {
        let files = entry.files;
        files.node == self.node
            && entry.has_held_files()
            && self.mounts.iter().any(|mount| mount.source == files.source)
            && stays_with(self.intent, self.spec, &files.source)
    }

    /// Rule 2.
    fn no_empty_start(&self, entry: &Entry<'_>) -> Option<Expectation> {
        let is_on_server = match (entry.files.state, entry.service(self.intent)) {
            (FilesState::Shared, Some(owner)) => entry.is_on_server_for(self.intent, owner),
            (state, _) => state == FilesState::Unmounted,
        };
        if !entry.fits_slot(self.spec, self.slot)
            || !(entry.is_protected() || is_on_server)
            || !self.is_rule_2_in_force(entry)
        {
            return None;
        }

        let files = entry.files;
        let is_local = files.node == self.node;
        let shows_them =
            |mount: &TaskMount| (is_local && mount.leads_to(files)) || (is_on_server && mount.has_files_of(files));
        if self.mounts.iter().any(shows_them) {
            return None;
        }
        // Placement has let the replica leave that node, because its task could not start there.
        if !is_local && files.state == FilesState::Placed && entry.is_specified(self.intent) && self.is_own(entry) {
            return None;
        }

        let is_inherited =
            entry.is_of_predecessor(self.intent, self.name, self.spec) || self.is_of_returned_predecessor(entry);
        let kind = if is_inherited {
            if self.has_own_files_at(&files.target) || self.goes_to_another_global_task(entry) {
                return None;
            }
            Expectation::Inherited
        } else if self.is_own(entry) {
            Expectation::Former
        } else {
            return None;
        };
        (!self.is_taken_over(entry) || self.misses_swapped_files(entry)).then_some(kind)
    }

    /// Whether the task's new source in place of `entry` is one that another service has given up, but only on other
    /// nodes. A replica that cannot follow those files must not start empty because its own have found a new writer.
    fn misses_swapped_files(&self, entry: &Entry<'_>) -> bool {
        let given_up = self.stack.iter().filter(|other| {
            other.replica.service != *self.name
                && other.files.state == FilesState::Current
                && other.files.target == entry.files.target
                && self.mounts.iter().any(|mount| mount.leads_to(other.files))
                && !other.is_specified(self.intent)
        });
        let nodes = Vec::from_iter(given_up.map(|other| other.files.node));
        self.is_own(entry) && !nodes.is_empty() && !nodes.contains(&self.node)
    }

    /// Whether a service runs on these files that was created by hand, by a rollback, or from a file without this one.
    ///
    /// A removed predecessor returns that way. Its files are then no longer orphaned, but nobody has released them.
    fn is_of_returned_predecessor(&self, entry: &Entry<'_>) -> bool {
        entry.files.state == FilesState::Current
            && self.mounts.iter().all(|mount| mount.source != entry.files.source)
            && entry
                .service(self.intent)
                .is_some_and(|owner| departed_siblings(&owner.spec).contains(self.name))
            && !self.has_service_run_at(&entry.files.target)
    }

    /// Whether the task's source at `target` is one that another service of the stack has given up there.
    fn gets_handover_at(&self, target: &str) -> bool {
        self.stack.iter().any(|other| {
            other.replica.service != *self.name
                && other.files.node == self.node
                && other.files.target == target
                && self.mounts.iter().any(|mount| mount.leads_to(other.files))
                && other.is_given_up(self.intent)
        })
    }

    /// Whether any replica of this service has files at `target`. The service then waits to succeed nobody there.
    fn has_service_run_at(&self, target: &str) -> bool {
        self.stack
            .iter()
            .any(|entry| entry.replica.service == *self.name && entry.has_run_at(target))
    }

    /// Whether this service has had files of its own anywhere. Its removal is then no harmless advice.
    fn has_service_run(&self) -> bool {
        self.stack
            .iter()
            .any(|entry| entry.replica.service == *self.name && entry.has_run_at(&entry.files.target))
    }

    fn is_rule_2_in_force(&self, entry: &Entry<'_>) -> bool {
        match DataRules::of(self.intent, self.spec) {
            _ if !is_recorded(self.spec) => false,
            DataRules::Stay => true,
            DataRules::PartialStay { covers_all_data: true } => {
                // A kept volume is named after its service and slot, and a change of mode numbers the slots anew.
                let is_of_other_service = entry.replica.service != *self.name || !entry.has_mode_of(self.spec);
                is_of_other_service && entry.files.kept_for.as_deref() == Some(program_name(self.spec))
            }
            DataRules::Move | DataRules::PartialStay { .. } => false,
        }
    }

    /// Whether a global service's task on the node of these files mounts them once the update reaches it.
    ///
    /// If this task waited for its own service's update, that would never get there. Neither would the updates of two
    /// services that have the same path, and wait for each other's files.
    fn goes_to_another_global_task(&self, entry: &Entry<'_>) -> bool {
        let files = entry.files;
        // A pending task waits for its own turn, since it would start on its old mounts.
        if self.spec.mode != Mode::Global || self.is_pending {
            return false;
        }
        if files.node != self.node && self.gets_files(self.name, self.spec, files) {
            return true;
        }
        if files.state != FilesState::Orphaned {
            return false;
        }

        let mut siblings = BTreeSet::from_iter(self.stack.iter().map(|other| &other.replica.service));
        siblings.remove(self.name);
        // `is_taken_over` judges those that have the files already.
        for other in &self.stack {
            if other.location() == entry.location() && other.is_mounted(self.intent) {
                siblings.remove(&other.replica.service);
            }
        }
        siblings.into_iter().any(|name| {
            self.intent
                .services
                .get(name)
                .is_some_and(|sibling| sibling.spec.mode == Mode::Global && self.gets_files(name, &sibling.spec, files))
        })
    }

    /// Whether the service `name` has a task on the node of `files`, which writes to them once it runs `spec`.
    fn gets_files(&self, name: &Name, spec: &ServiceSpec, files: &RecordedFiles) -> bool {
        // Each task has other mounts if a volume is named after the slot or the node.
        self.intent.slots(name, files.node).is_some_and(|slots| {
            slots
                .iter()
                .flat_map(|slot| mounts_by_spec(self.intent, name, spec, slot, files.node))
                .any(|mount| mount.writes && mount.leads_to(files))
        })
    }

    fn is_own(&self, entry: &Entry<'_>) -> bool {
        entry.replica.slot == self.slot && entry.replica.service == *self.name && entry.has_mode_of(self.spec)
    }

    /// Whether the replica has run with files of its own at, above or below `target`. It then succeeds nobody there.
    fn has_own_files_at(&self, target: &str) -> bool {
        let target = Path::new(target);
        self.stack.iter().filter(|entry| self.is_own(entry)).any(|entry| {
            let own_target = Path::new(&entry.files.target);
            let has_run = entry.has_run() && !entry.files.is_unwitnessed;
            let has_returned =
                entry.is_witnessed_orphan() && entry.files.directory.is_some() && entry.is_mounted(self.intent);
            let has_handed_over = entry.files.state == FilesState::Left
                && self.stack.iter().any(|other| {
                    other.files.state == FilesState::Current
                        && other.location() == entry.location()
                        && other.files.target == entry.files.target
                });
            (has_run || has_returned || has_handed_over)
                && (own_target.starts_with(target) || target.starts_with(own_target))
        })
    }

    /// Whether another service now has these files at their path, as the old version has during a major upgrade.
    ///
    /// A service that has shared them all along does not count. If a web server and its worker both got a new volume,
    /// the one that is updated first would start empty, and the other would follow it.
    /// Nor does a service that has left the stack's file, and only waits for the present user of the files.
    fn is_taken_over(&self, entry: &Entry<'_>) -> bool {
        let departed = departed_siblings(self.spec);
        let is_still_in_use = self.stack.iter().any(|user| {
            user.location() == entry.location()
                && user.files.state == FilesState::Current
                && user.is_mounted(self.intent)
        });

        self.stack.iter().any(|other| {
            let is_same_service =
                other.replica.service == entry.replica.service && other.files.is_global == entry.files.is_global;
            let is_leftover = is_still_in_use && departed.contains(&other.replica.service);
            other.has_directory_of(entry)
                && other.files.target == entry.files.target
                && !is_same_service
                && !other.has_shared_with(entry)
                && !is_leftover
                && other.is_mounted(self.intent)
                && !self.is_waiting_sidecar(other, entry)
                && (!self.is_own(entry) || self.has_our_image(other))
        })
    }

    /// Whether the service of `other` runs an image that this service has, or had before its update. Only such a service
    /// goes on serving this replica's files.
    fn has_our_image(&self, other: &Entry<'_>) -> bool {
        let Some((ours, theirs)) = self.intent.services.get(self.name).zip(other.service(self.intent)) else {
            return false;
        };
        let mut specs = templates(ours).chain(ours.previous.as_deref());
        !Rules::of(self.intent).compares_images_of_servers
            || specs.any(|spec| program_name(spec) == program_name(&theirs.spec))
    }

    /// Whether `other` was sent to this task's files only to share them, runs another program, and has not started yet.
    fn is_waiting_sidecar(&self, other: &Entry<'_>, own: &Entry<'_>) -> bool {
        let Some(service) = other.service(self.intent) else {
            return false;
        };
        if !self.is_own(own) || other.files.state != FilesState::Placed {
            return false;
        }

        let source = &own.files.source;
        let takes_over = handover::read(&service.spec)
            .get(self.name)
            .is_some_and(|handover| handover.ours.contains(source) || handover.theirs.contains(source));
        !takes_over && Program::of(&service.spec) != Program::of(self.spec)
    }
}
