//! Corrects the record of files by what the nodes have found, and by the changes of the register.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, NodeId,
    data_rules::Directory,
    register::{CopyState, Register, VolumeRecord},
    replica_files::{DirectoryId, FilesState},
};

use super::{State, key_of};
use crate::volumes::{
    FileFinding, FileOutcome, contains_slot, find_copy, is_bind,
    replica_files::{Entry, all_entries, entries_of, stack_entries, stays_with, waiting_successors},
};

impl State {
    /// Applies what `node` had when the leader asked at the revision `asked_at`.
    pub(in crate::state) fn record_findings(
        &mut self,
        index: u64,
        node: NodeId,
        findings: &[FileFinding],
        asked_at: u64,
    ) {
        let intent = self.intent();
        let mut by_source = BTreeMap::<_, Vec<_>>::new();
        let mut sources = BTreeMap::new();
        for entry in self.files_by_node.entries_on(&intent, node) {
            sources.insert(entry.path(), &entry.files.source);
            by_source.entry(&entry.files.source).or_default().push(entry);
        }

        let mut started = Vec::new();
        for finding in findings {
            let Some(sharers) = sources.get(&finding.source).and_then(|source| by_source.get(source)) else {
                continue;
            };
            for entry in sharers {
                let is_meant = entry.replica.slot == finding.slot
                    && entry.replica.service == finding.service
                    && entry.files.target == finding.target
                    && entry.path() == finding.source;
                if !is_meant || entry.files.revision > asked_at {
                    continue;
                }

                if has_yielded_to_another_stack(&intent, *entry, sharers) {
                    self.remove_files(index, *entry);
                } else if self.apply_outcome(index, &intent, *entry, finding.outcome) {
                    started.push((*entry, sharers));
                }
            }
        }

        // This comes last, so that no other finding brings back an entry that it removes.
        for (entry, sharers) in started {
            self.supersede_earlier_files(index, &intent, entry, sharers);
            if entry.files.state != FilesState::Current {
                self.end_releases_for_successor(index, entry);
            }
        }
    }

    /// Returns whether the entry's replica has started on these files, and still mounts them.
    fn apply_outcome(&mut self, index: u64, intent: &Intent, entry: Entry<'_>, outcome: FileOutcome) -> bool {
        let is_mounted = entry.is_mounted(intent);
        match outcome {
            FileOutcome::Started(directory) if is_mounted => {
                self.edit_files(index, entry, |files| {
                    files.was_replaced |= has_found_another_directory(intent, entry, directory);
                    files.state = FilesState::Current;
                    files.directory = directory;
                    files.was_lent = false;
                });
                return true;
            }
            FileOutcome::StartedOnShared if is_mounted => {
                self.set_files_state(index, entry, FilesState::Shared);
                return true;
            }
            FileOutcome::Found(directory) => self.edit_files(index, entry, |files| {
                files.directory = directory;
                if files.state == FilesState::Placed && !is_mounted {
                    files.state = state_of_unwitnessed(intent, entry);
                }
            }),
            FileOutcome::Replaced(directory) => self.edit_files(index, entry, |files| {
                files.directory = directory;
                files.was_replaced = true;
            }),
            // Findings name no mode, so this finding is about an entry that the service had in its other mode.
            FileOutcome::Nothing if entry.files.state == FilesState::Current && entry.is_specified(intent) => {}
            FileOutcome::Nothing if !is_mounted => self.remove_files(index, entry),
            // The replica has come or gone since the question, so the leader asks another one.
            FileOutcome::Started(_) | FileOutcome::StartedOnShared | FileOutcome::Nothing => {}
        }
        false
    }

    /// Notes that a replica has gone on with the files of `started`. `sharers` has all entries of that directory.
    fn supersede_earlier_files(&mut self, index: u64, intent: &Intent, started: Entry<'_>, sharers: &[Entry<'_>]) {
        for earlier in entries_of(started.replica).filter(|earlier| !earlier.is_mounted(intent)) {
            // The host may have joined again as a new node.
            let is_same_directory =
                earlier.files.source == started.files.source && earlier.hostname(intent) == started.hostname(intent);
            if is_same_directory || is_handed_over(intent, earlier) {
                self.remove_files(index, earlier);
            } else if earlier.is_protected() && earlier.files.is_global == started.files.is_global {
                self.set_files_state(index, earlier, FilesState::Left);
            }
        }

        for other in stack_entries(intent, &started.replica.stack, &started.replica.service) {
            let is_same_replica = key_of(other) == key_of(started) && other.files.is_global == started.files.is_global;
            let is_succeeded = is_same_replica || (other.has_directory_of(&started) && other.is_given_up(intent));
            if other.files.state == FilesState::Unmounted && is_succeeded {
                self.remove_files(index, other);
            }
        }

        // A replica that only confirms its directory, as after a move, takes nothing over.
        if started.files.state == FilesState::Current {
            return;
        }
        for other in sharers {
            // The other replica is scaled to 0. On its return it is a new writer, since the two have never run together.
            if other.files.state == FilesState::Current && other.is_specified(intent) && !other.is_mounted(intent) {
                self.edit_stored_files(index, *other, |files| files.was_lent = true);
            }
            if other.files.target != started.files.target
                || other.files.subpath != started.files.subpath
                || other.is_specified(intent)
                || started.has_shared_with(other)
            {
                continue;
            }

            // A service outside their stack, such as one that rescues the data, does not free a successor to start empty.
            if other.replica.stack != started.replica.stack && !waiting_successors(intent, other).is_empty() {
                continue;
            }

            // Without any entry, a replica that has yet to start on its new files would pass for a new one. It would then
            // wait for the files of removed services, although its old task has been stopped.
            if other.files.state == FilesState::Current && awaits_start(&self.intent, *other) {
                self.set_files_state(index, *other, FilesState::Left);
            } else {
                self.remove_files(index, *other);
            }
        }
    }

    /// Moves entries to the node on which the register now has their data: after a move, a choice of a copy, a restore,
    /// or a host's return as a new node.
    pub(in crate::state) fn follow_register(&mut self, index: u64, before: &Register) {
        let intent = self.intent();
        let changes = before.volumes.diff(&intent.register().volumes);
        let changed = BTreeMap::from_iter(changes.filter_map(|(source, old, new)| Some((source, (old, new?)))));
        if changed.is_empty() {
            return;
        }

        for entry in all_entries(&intent) {
            if let Some((old, new)) = changed.get(&entry.files.source)
                && let Some(node) = find_new_node(entry, *old, new)
            {
                self.relocate_files(index, &intent, entry, node);
            }
        }
    }

    fn relocate_files(&mut self, index: u64, intent: &Intent, entry: Entry<'_>, node: NodeId) {
        let mut relocated = entry.files.clone();
        relocated.node = node;
        relocated.directory = None;
        self.edit_files(
            index,
            Entry {
                files: &relocated,
                ..entry
            },
            |files| {
                if files.state == FilesState::Left {
                    files.clone_from(&relocated);
                }
            },
        );

        // The register names no bind, and a volume that was left behind only while the service still mounts it.
        let is_left_behind = is_bind(&entry.files.source)
            || find_copy(intent, &entry.files.source, entry.files.node)
                .is_some_and(|copy| contains_slot(&copy.left_by, &entry.replica.service, entry.replica.slot));
        if is_left_behind && intent.nodes.contains_key(&entry.files.node) {
            self.set_files_state(index, entry, FilesState::Left);
        } else {
            self.remove_files(index, entry);
        }
    }

    /// Forgets the files of removed services in the `missing` sources of `node`, so that a deployment starts afresh.
    pub(in crate::state) fn forget_orphaned_files(
        &mut self,
        index: u64,
        node: NodeId,
        missing: &BTreeSet<String>,
        asked_at: u64,
    ) {
        let intent = self.intent();
        for entry in self.files_by_node.entries_on(&intent, node) {
            let files = entry.files;
            let is_missing = missing.contains(&files.source) && files.revision <= asked_at;
            if is_missing && files.state == FilesState::Orphaned && !entry.is_mounted(&intent) {
                self.remove_files(index, entry);
            }
        }
    }
}

/// Whether the entry's replica has dropped these files before it was seen on them, and another stack runs on them.
///
/// That is how a twin ends its wait: it gets a directory of its own. It must not then wait for its rival's files.
fn has_yielded_to_another_stack(intent: &Intent, entry: Entry<'_>, sharers: &[Entry<'_>]) -> bool {
    entry.files.state == FilesState::Placed
        && !entry.is_specified(intent)
        && sharers.iter().any(|other| {
            other.replica.stack != entry.replica.stack
                && other.files.state == FilesState::Current
                && other.is_mounted(intent)
        })
}

/// Whether a replica without rule 1 has started on another directory than the one that it was sent to.
///
/// For example, its volume was pruned, and then an update mounted that volume at a new path.
fn has_found_another_directory(intent: &Intent, entry: Entry<'_>, id: Option<DirectoryId>) -> bool {
    let found = Directory {
        id,
        ..Directory::default()
    };
    entry.files.state == FilesState::Placed
        && found.differs_from(entry.files.directory)
        && entry
            .service(intent)
            .is_some_and(|service| !stays_with(intent, &service.spec, &entry.files.source))
}

/// Whether the entry's replica has left these files, and another service runs on them at the same path.
fn is_handed_over(intent: &Intent, entry: Entry<'_>) -> bool {
    let Entry { replica, files } = entry;
    files.state == FilesState::Left
        && stack_entries(intent, &replica.stack, &replica.service)
            .iter()
            .any(|other| {
                other.replica.service != replica.service
                    && other.files.state == FilesState::Current
                    && other.location() == entry.location()
                    && other.files.target == files.target
            })
}

/// Whether the entry's replica has been sent to files on which the leader has not seen it start.
fn awaits_start(intent: &Intent, entry: Entry<'_>) -> bool {
    let stored = intent.fields.cluster.replica_files.get(&key_of(entry));
    stored.is_some_and(|stored| stored.files.iter().any(|files| files.state == FilesState::Placed))
}

/// Returns the state for files that a replica has left before the leader saw it start on them.
fn state_of_unwitnessed(intent: &Intent, entry: Entry<'_>) -> FilesState {
    let has_other_files = entries_of(entry.replica).any(|other| {
        let has_moved_there = other.path() == entry.path() && other.is_mounted(intent);
        // Current files that an update has dropped are older than these.
        let has_returned = other.files.state == FilesState::Current && other.is_specified(intent);
        other.files.target == entry.files.target && (has_returned || has_moved_there)
    });
    if has_other_files {
        FilesState::Left
    } else {
        FilesState::Current
    }
}

/// Returns the node to which the change of a volume's record from `old` to `new` takes the files of `entry`.
fn find_new_node(entry: Entry<'_>, old: Option<&VolumeRecord>, new: &VolumeRecord) -> Option<NodeId> {
    let Entry { replica, files } = entry;
    let has_changed = |node: &NodeId, from: CopyState, to: CopyState| {
        old.and_then(|old| old.copies.get(node))
            .is_some_and(|copy| copy.state == from)
            && new.copies.get(node).is_some_and(|copy| copy.state == to)
    };
    if has_changed(&files.node, CopyState::Current, CopyState::Outdated)
        && let Some(target) = new
            .copies
            .keys()
            .find(|node| has_changed(node, CopyState::Incoming, CopyState::Current))
    {
        return Some(*target);
    }

    if files.is_global || !matches!(files.state, FilesState::Current | FilesState::Orphaned) {
        return None;
    }
    let node_of_replica = |record: &VolumeRecord| {
        let mut copies = record.copies.iter();
        copies.find_map(|(node, copy)| contains_slot(&copy.users, &replica.service, replica.slot).then_some(*node))
    };
    node_of_replica(new).filter(|node| *node != files.node && Some(*node) != old.and_then(node_of_replica))
}
