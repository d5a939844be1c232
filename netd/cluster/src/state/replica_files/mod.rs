//! Writes the record of where each replica's files are. `crate::volumes::replica_files` reads it.
//!
//! - `placements` adds an entry as soon as a replica is placed, and follows the changes of services.
//! - `findings` applies what the nodes have found, and follows the register when a volume moves.
//! - `mount_changes` follows the updates that a rule may hold.
//! - `node_index` finds the entries of one node.
//! - `release` gives files up at the user's request.

mod findings;
mod mount_changes;
mod node_index;
mod placements;
mod release;

use model::replica_files::{FilesState, RecordedFiles};

pub(super) use node_index::NodeIndex;
pub(super) use placements::RecordInputs;

use super::State;
use crate::volumes::replica_files::{Entry, replica_key};

/// How many entries in the state `Left` a replica keeps. A service may get a new bind with each of its releases.
const MAX_LEFT: usize = 32;

fn is_same_entry(first: &RecordedFiles, second: &RecordedFiles) -> bool {
    first.node == second.node
        && first.source == second.source
        && first.subpath == second.subpath
        && first.target == second.target
        && first.is_global == second.is_global
}

impl State {
    /// Edits the stored form of `entry`. Adds the entry if the record lacks it.
    fn edit_files(&mut self, index: u64, entry: Entry<'_>, edit: impl FnOnce(&mut RecordedFiles)) {
        let hostname = entry.hostname(&self.intent).to_owned();
        self.edit_replica(index, entry, |all| {
            let position = all.iter().position(|files| is_same_entry(files, entry.files));
            let mut edited = position.map_or(entry.files, |position| &all[position]).clone();
            // `Placed` says that no start was seen. The states that can follow it without one must keep that fact.
            let was_unwitnessed = edited.is_unwitnessed || edited.state == FilesState::Placed;
            edit(&mut edited);
            edited.is_unwitnessed =
                was_unwitnessed && matches!(edited.state, FilesState::Orphaned | FilesState::Released);
            if position.is_some_and(|position| all[position] == edited) {
                return;
            }

            edited.revision = index;
            edited.hostname = hostname;
            match position {
                Some(position) => all[position] = edited,
                None => all.push(edited),
            }

            let left = Vec::from_iter((0..all.len()).filter(|position| all[*position].state == FilesState::Left));
            if left.len() > MAX_LEFT {
                all.remove(left[0]);
            }
        });
    }

    /// Changes the state of `entry`, unless the same command has removed it.
    fn set_files_state(&mut self, index: u64, entry: Entry<'_>, state: FilesState) {
        self.edit_stored_files(index, entry, |files| files.state = state);
    }

    /// Like [`State::edit_files`], but adds no entry.
    fn edit_stored_files(&mut self, index: u64, entry: Entry<'_>, edit: impl FnOnce(&mut RecordedFiles)) {
        let stored = self.intent.fields.cluster.replica_files.get(&key_of(entry));
        if stored.is_some_and(|stored| stored.files.iter().any(|files| is_same_entry(files, entry.files))) {
            self.edit_files(index, entry, edit);
        }
    }

    fn remove_files(&mut self, index: u64, entry: Entry<'_>) {
        self.edit_replica(index, entry, |all| {
            all.retain(|files| !is_same_entry(files, entry.files))
        });
    }

    /// Edits all files of the entry's replica. A replica leaves the record with its last entry.
    fn edit_replica(&mut self, index: u64, entry: Entry<'_>, edit: impl FnOnce(&mut Vec<RecordedFiles>)) {
        let key = key_of(entry);
        let stored = self.intent.fields.cluster.replica_files.get(&key);
        let before = stored.map_or(&[][..], |stored| &stored.files[..]);
        let mut replica = stored.unwrap_or(entry.replica).clone();
        replica.files = before.to_vec();
        edit(&mut replica.files);
        if replica.files == before {
            return;
        }

        let record = &mut self.intent_mut(index).fields.cluster.replica_files;
        if replica.files.is_empty() {
            record.remove(&key);
        } else {
            record.insert(key, replica);
        }
    }
}

fn key_of(entry: Entry<'_>) -> String {
    replica_key(&entry.replica.stack, &entry.replica.service, entry.replica.slot)
}
