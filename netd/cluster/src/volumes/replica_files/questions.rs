//! Decides what the leader asks the nodes about the recorded files, and what their responses mean.
//!
//! A node is asked only about the entries that placement has made for it. So no response can bring it a task.

use std::collections::BTreeMap;

use model::{
    Intent, Name, NodeId,
    api::{DataStore, TaskState},
    data_rules::{DataRules, Directory, is_gone},
    directory_origin::has_written,
    replica_files::{DirectoryId, FilesState},
};
use serde::{Deserialize, Serialize};

use super::{Entry, all_entries, entries_of, stays_with};

/// Asks what a node has at the source of one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileQuestion {
    pub service: Name,
    pub slot: u32,
    pub source: String,
    /// If set, the response counts only once the slot's task of this generation has started.
    pub awaited_generation: Option<u64>,
    /// Whether the replica is a container, and so has Docker's volumes. `None` if it no longer mounts the source.
    pub is_container: Option<bool>,
    /// The source, followed by its subpath.
    path: String,
    target: String,
    state: FilesState,
    directory: Option<DirectoryId>,
    /// The replica's specification has this mount.
    is_specified: bool,
    /// The replica has lost this node, but its task may still start or run there.
    is_leaving: bool,
    /// The replica has lost this node before it could take the files over from another service.
    is_taking_over: bool,
    /// The replica has lost these files, and only the node's list of their writers can tell whether it has run on them.
    is_start_in_doubt: bool,
    /// The node examines the whole volume, which has the files of another subpath.
    is_beside_other_subpath: bool,
    /// An update has dropped other files of the replica, which stay protected until its new task is seen to start.
    has_dropped_others: bool,
    /// Another service has come to the files since the replica last started on them.
    was_lent: bool,
    /// The replica waits if these files are gone.
    stays: bool,
}

/// What the leader has learned about one entry. The log stores this, so add no field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileFinding {
    pub service: Name,
    pub slot: u32,
    pub target: String,
    /// The source, followed by its subpath.
    pub source: String,
    pub outcome: FileOutcome,
}

/// Add variants at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileOutcome {
    /// The replica's task has started on this directory.
    Started(Option<DirectoryId>),
    /// It has started on files that are not on the node's disk.
    StartedOnShared,
    /// The files are in this directory.
    Found(Option<DirectoryId>),
    /// This directory has replaced the recorded one, and the replica has not waited for its files.
    Replaced(Option<DirectoryId>),
    /// There is nothing to protect or to name.
    Nothing,
}

/// Returns the questions for each node.
pub fn file_questions(intent: &Intent) -> BTreeMap<NodeId, Vec<FileQuestion>> {
    let mut by_location = BTreeMap::<_, Vec<_>>::new();
    for entry in all_entries(intent) {
        by_location.entry(entry.location()).or_default().push(entry);
    }

    let mut questions = BTreeMap::<_, Vec<_>>::new();
    for entry in all_entries(intent) {
        let is_on_disk = !matches!(entry.files.state, FilesState::Shared | FilesState::Unmounted);
        if is_on_disk && intent.nodes.contains_key(&entry.files.node) {
            questions.entry(entry.files.node).or_default().push(FileQuestion::about(
                intent,
                entry,
                &by_location[&entry.location()],
            ));
        }
    }
    questions
}

impl FileQuestion {
    /// `sharers` has all entries of the same directory.
    fn about(intent: &Intent, entry: Entry<'_>, sharers: &[Entry<'_>]) -> FileQuestion {
        let Entry { replica, files } = entry;
        let service = entry.service(intent);
        let template = service
            .filter(|_| entry.is_mounted(intent))
            .map(|service| service.template(replica.slot));
        let has_dropped_others = files.state == FilesState::Current
            && entries_of(replica).any(|other| {
                other.files.state == FilesState::Current
                    && other.files.is_global == files.is_global
                    && !other.is_specified(intent)
            });
        let is_confirmed =
            files.state == FilesState::Current && files.directory.is_some() && !has_dropped_others && !files.was_lent;

        let is_taking_over = template.is_none() && is_taking_over(intent, entry, sharers);
        // Files that a sibling hands to the replica are its data even before it has started on them.
        let is_in_handover = is_taking_over || (entry.is_specified(intent) && was_left_by_sibling(entry, sharers));
        // A node lists no writers for the volumes that netd keeps for an image.
        let would_be_listed = DataRules::can_hold_in_full(&intent.fields.cluster) && files.kept_for.is_none();

        FileQuestion {
            service: replica.service.clone(),
            slot: replica.slot,
            source: files.source.clone(),
            awaited_generation: template.filter(|_| !is_confirmed).map(|(_, generation)| generation),
            is_container: template.map(|(spec, _)| spec.run().image.is_some()),
            path: entry.path(),
            target: files.target.clone(),
            state: files.state,
            directory: files.directory,
            is_specified: entry.is_specified(intent),
            is_leaving: template.is_none() && intent.holds(&replica.service, files.node, replica.slot),
            is_taking_over,
            is_start_in_doubt: template.is_none() && entry.is_unwitnessed() && would_be_listed && !is_in_handover,
            is_beside_other_subpath: sharers
                .iter()
                .any(|other| other.files.subpath != files.subpath && other.is_protected() && !other.is_unwitnessed()),
            has_dropped_others,
            was_lent: files.was_lent && files.state == FilesState::Current,
            stays: service.is_some_and(|service| stays_with(intent, &service.spec, &files.source)),
        }
    }

    /// Returns what the node's `store` is to the replica.
    ///
    /// If the replica has never started there, it counts as empty: the files are those of a sidecar or a job.
    pub fn describe_directory(&self, store: &DataStore) -> Directory {
        let mut found = Directory::from(store);
        let writers = store.writers.as_deref();
        if self.is_start_in_doubt && writers.is_some_and(|writers| !has_written(writers, &self.service, &self.target)) {
            found.is_empty = true;
            found.is_in_use = false;
        }
        found
    }

    /// Returns the change of the record that follows from what the node has `found`, if any.
    ///
    /// `has_started` says that the awaited task had started before the node was asked.
    pub fn conclude(&self, has_started: bool, found: Option<Directory>) -> Option<FileFinding> {
        let outcome = match self.awaited_generation {
            Some(_) if has_started => self.judge_start(found?),
            Some(_) => None,
            None if self.state == FilesState::Current => self.judge_current(found),
            None => self.judge_unused(found),
        };
        Some(FileFinding {
            outcome: outcome?,
            service: self.service.clone(),
            slot: self.slot,
            target: self.target.clone(),
            source: self.path.clone(),
        })
    }

    /// Whether a task that has got to `Starting` or further counts as started in `state`.
    ///
    /// Files that the old task has written say nothing about the new one, which may still be held after its pull.
    pub fn accepts_state(&self, state: TaskState) -> bool {
        // A task is also shut down if it has only waited.
        state != TaskState::Shutdown && (state >= TaskState::Running || !self.has_dropped_others)
    }

    fn judge_start(&self, found: Directory) -> Option<FileOutcome> {
        if found.is_shared {
            return Some(FileOutcome::StartedOnShared);
        }

        // A release that was given ahead of an update lasts while the replica still runs on those files.
        let is_settled = matches!(self.state, FilesState::Current | FilesState::Released) && found.id == self.directory;
        (!is_settled || self.has_dropped_others || self.was_lent).then_some(FileOutcome::Started(found.id))
    }

    fn judge_current(&self, found: Option<Directory>) -> Option<FileOutcome> {
        // The entry must stay as it is, because it is what makes the replica wait.
        if self.stays && is_gone(found, self.directory) {
            return None;
        }
        if !self.is_specified && holds_nothing(found) {
            return Some(FileOutcome::Nothing);
        }

        let found = found?;
        if !self.stays && found.differs_from(self.directory) {
            return Some(FileOutcome::Replaced(found.id));
        }
        (found.id.is_some() && found.id != self.directory).then_some(FileOutcome::Found(found.id))
    }

    fn judge_unused(&self, found: Option<Directory>) -> Option<FileOutcome> {
        if self.state == FilesState::Placed && self.is_beside_other_subpath {
            return (!self.is_leaving).then_some(FileOutcome::Nothing);
        }

        // The replica must go on waiting for these files when it returns to their node, and so must a service that
        // gets them from it.
        let is_expected = self.state == FilesState::Placed && self.directory.is_some();
        if is_expected && self.stays && is_gone(found, self.directory) {
            return None;
        }

        // Docker creates a volume a moment before its container runs.
        let may_be_starting = self.is_leaving && self.is_specified && found.is_some_and(|found| !found.is_shared);
        if holds_nothing(found) && !may_be_starting {
            return Some(FileOutcome::Nothing);
        }

        let found = found?;
        (self.state == FilesState::Placed && !found.is_empty && !self.is_taking_over)
            .then_some(FileOutcome::Found(found.id))
    }
}

/// Whether the replica will return to these files, which are still another service's.
///
/// They must not become its current files yet. The leader would then await no start, and only a start ends the entry
/// of the other service. Services without a stack count as one stack here, and a change of mode makes another service.
fn is_taking_over(intent: &Intent, entry: Entry<'_>, sharers: &[Entry<'_>]) -> bool {
    let Entry { replica, files } = entry;
    files.state == FilesState::Placed
        && entry.is_specified(intent)
        && sharers.iter().any(|other| {
            let is_same_service = other.replica.service == replica.service && other.files.is_global == files.is_global;
            other.replica.stack == replica.stack
                && !is_same_service
                && matches!(other.files.state, FilesState::Current | FilesState::Orphaned)
                && other.files.target == files.target
        })
}

/// Whether another service of the stack has had these files at the same path, and has gone on without them.
fn was_left_by_sibling(entry: Entry<'_>, sharers: &[Entry<'_>]) -> bool {
    sharers.iter().any(|other| {
        other.replica.stack == entry.replica.stack
            && other.replica.service != entry.replica.service
            && other.files.state == FilesState::Left
            && other.files.target == entry.files.target
    })
}

/// An empty directory does not count while it is in use: Redis may write its first file when it stops.
fn holds_nothing(found: Option<Directory>) -> bool {
    found.is_none_or(|found| found.is_shared || (found.is_empty && !found.is_in_use))
}
