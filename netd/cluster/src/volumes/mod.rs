//! Tracks which node has the data of each slot (replica), so that tasks follow their volumes.
//!
//! Volumes are local to a node, so one name may have a *copy* on several. The *register* in the Raft log lists those
//! copies and the slots that use them. This module only reads it; the state machine applies each [`VolumeChange`].
//! See docs/design/volumes.md.
//!
//! - `scope`, `mounts` and `unnamed` decide which mounts count as a slot's data.
//! - `data_locations` places slots by their data, and `group` finds what must move together.
//! - `writers` and `shared_storage` look for a second writer on the same files, and `swaps` for circles of waits.
//! - `replica_files` reads the record of each replica's files, and `surge` limits start-first updates.
//! - `inventory` lists what the leader must ask the nodes, and `notices` explains the results to users.

mod data_locations;
mod group;
mod inventory;
mod mounts;
mod notices;
pub(crate) mod replica_files;
mod scope;
mod shared_storage;
mod surge;
mod swaps;
mod unnamed;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use model::{Name, NodeId, replica_files::DirectoryWriter};
use serde::{Deserialize, Serialize};

pub(crate) use data_locations::{NOWHERE, Seeded, place_by_data};
pub use group::Group;
pub use inventory::{Use, idle_copies, orphaned_copies, unrecorded_uses, writers_to_record};
pub(crate) use mounts::holds_data;
pub use mounts::{contains_slot, find_copy, has_data_mounts, hostname, is_bind, is_tracked, needs_source, slot_mounts};
pub use notices::{
    Hold, LeftDataNotice, all_left_behind, describe_chosen_copy, describe_end_of_wait, hold_reason, left_behind,
    recorded_binds, recorded_copies,
};
pub use replica_files::{
    FileFinding, FileOutcome, FileQuestion, FilesToLeave, FilesToRelease, before_mount_change, expected_files,
    file_questions, files_replaced_by, note_waiting_successors, refuse_gone_files, refuse_held_update,
};
pub(crate) use scope::templates;
pub use scope::{DataMount, is_surge, stays, stays_with_all};
pub use shared_storage::find_shared_writer;
pub(crate) use surge::{has_data_for_surge, must_stop_first};
pub use swaps::slots_in_circle;
pub use unnamed::{UnnamedUse, can_keep_unnamed, has_unnamed, keeps_unnamed, unnamed_of_slot};
pub(crate) use writers::{describe_directory_writer, describe_source, find_rival_pairs};
pub use writers::{describe_writer, is_on_shared_storage, writes_to_shared_storage};

/// A change of the register. Add variants at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChange {
    /// Tasks have run on these volumes of `node`. Those in `unbound` are not on its disk.
    Used {
        node: NodeId,
        uses: Vec<Use>,
        unbound: BTreeSet<String>,
    },
    /// `node` has files under these names.
    Found { node: NodeId, volumes: BTreeSet<String> },
    /// `node` had no files under these names at the revision `seen`. Records that have changed since are kept.
    Missing {
        node: NodeId,
        volumes: BTreeSet<String>,
        seen: u64,
    },
    /// The operator gives a copy up.
    Forget { volume: String, node: NodeId },
    /// The operator sends a volume's tasks to this node's copy.
    Choose { volume: String, node: NodeId },
    /// The operator says where the volumes of these slots are.
    Homes {
        service: Name,
        slots: BTreeMap<u32, NodeId>,
    },
    /// Starts the move of `volume`, with all `volumes` of its [`Group`], and stops their tasks.
    BeginMove {
        volume: String,
        volumes: BTreeSet<String>,
        from: NodeId,
        to: NodeId,
    },
    /// Without a `failure`, the target's copies become the current ones. `began` is the move's revision.
    EndMove {
        volume: String,
        began: u64,
        failure: Option<String>,
    },
    /// Drops a move, and lets its tasks run on the source again.
    CancelMove { volume: String },
    /// `node` keeps these unnamed volumes for its tasks, and has the sources of these binds. Those of either kind that
    /// are in `unbound` are not on its disk.
    Inventory {
        node: NodeId,
        unnamed: Vec<UnnamedUse>,
        binds: Vec<Use>,
        unbound: BTreeSet<String>,
    },
    /// What `node` had at the sources of replicas when the leader asked at the revision `seen`.
    Examined {
        node: NodeId,
        findings: Vec<FileFinding>,
        seen: u64,
    },
    /// The operator gives up the files that `service` has had at `target`. `node` and `source` narrow them down.
    Release {
        service: Name,
        target: String,
        node: Option<NodeId>,
        source: Option<String>,
    },
    /// `node` knows these writers of its copies, by volume.
    Writers {
        node: NodeId,
        writers: BTreeMap<String, Option<Vec<DirectoryWriter>>>,
    },
}
