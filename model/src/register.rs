//! What the log knows about data: where each volume is, and who may still write (docs/design/volumes.md).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Map, Name, NodeId, defaults::is_default, replica_files::DirectoryWriter};

/// Slots by service.
pub type Users = BTreeMap<Name, BTreeSet<u32>>;

/// Only the log writes it, so it is in no entity tag and no patch.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Register {
    /// By the name of a volume, or the path of a bind.
    pub volumes: Map<String, VolumeRecord>,
    /// By the volume that the operator has named.
    pub moves: Map<String, VolumeMove>,
    /// The services with `stop_when_cut_off_ms` or with data on shared storage, and removed ones that still have a fence.
    pub writers: Map<Name, Writers>,
}

/// The volumes of one name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct VolumeRecord {
    /// A copy stays listed when its node is removed.
    pub copies: BTreeMap<NodeId, VolumeCopy>,
    /// Revision of the last change. After a restore it tells whose record is newer.
    pub revision: u64,
}

/// A volume on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct VolumeCopy {
    /// Finds the host again if it returns as a new node.
    pub hostname: String,
    #[serde(skip_serializing_if = "is_default")]
    pub state: CopyState,
    /// The slots whose data this is. They stay listed when their service is removed.
    #[serde(skip_serializing_if = "is_default")]
    pub users: Users,
    /// The slots that wrote here, and went on with another copy.
    #[serde(skip_serializing_if = "is_default")]
    pub left_by: Users,
    /// The services that have written to it, as of the last search for it. `None` if its node does not know who has
    /// begun it, as for a restored backup or a moved volume. Until the upgrade is finished, it needs `protection=strict`.
    #[serde(skip_serializing_if = "is_default")]
    pub writers: Option<Vec<DirectoryWriter>>,
}

/// Whether tasks may use a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CopyState {
    /// It is on the node's disk, and tasks go to it.
    #[default]
    Current,
    /// Its files are on a server or in memory, so it binds no task.
    Unbound,
    /// Only its node says that it counts. The operator must confirm that.
    Unconfirmed,
    /// The target of a move that has not finished.
    Incoming,
    /// The source of a finished move.
    Outdated,
}

/// The unnamed volumes that netd keeps for one service, by slot and then by their path inside the task.
pub type UnnamedVolumes = BTreeMap<u32, BTreeMap<String, UnnamedVolume>>;

/// A volume that outlives its task although the service gives it no name.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct UnnamedVolume {
    /// Its name on the node.
    pub name: String,
    /// Whether only the image declared it. Such a volume stays mounted if a later image drops the declaration.
    pub of_image: bool,
}

impl UnnamedVolume {
    pub fn new(name: String, of_image: bool) -> UnnamedVolume {
        UnnamedVolume { name, of_image }
    }
}

/// Volumes on their way to another node. No task runs on them meanwhile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumeMove {
    pub from: NodeId,
    pub to: NodeId,
    pub volumes: BTreeSet<String>,
    /// The revision that began it.
    pub revision: u64,
    /// Why it was given up. The tasks then run on `from` again.
    pub failure: Option<String>,
}

impl VolumeMove {
    pub fn new(from: NodeId, to: NodeId, volumes: BTreeSet<String>, revision: u64) -> VolumeMove {
        VolumeMove {
            from,
            to,
            volumes,
            revision,
            failure: None,
        }
    }
}

/// [`Writers::outlives_ms`] of tasks without a lease.
pub const UNLIMITED_MS: u64 = u64::MAX;

/// The nodes that may be running a service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Writers {
    /// The slots that are placed on each node, or leaving it.
    pub holders: BTreeMap<NodeId, BTreeSet<u32>>,
    /// How long such a task can outlive its node's last word from a leader, in ms.
    pub outlives_ms: u64,
    pub fences: BTreeMap<NodeId, Fence>,
    /// The volumes, paths and exports to which the tasks without a lease have written.
    #[serde(skip_serializing_if = "is_default")]
    pub sources: BTreeSet<String>,
    /// For each source and subpath, the revision since which each node may have written there.
    #[serde(skip_serializing_if = "is_default")]
    pub turns: BTreeMap<String, BTreeMap<NodeId, u64>>,
}

/// Slots that a node has lost, but may still run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Fence {
    pub slots: BTreeSet<u32>,
    /// The revision that took the last of them away.
    pub revision: u64,
    /// See [`Writers::outlives_ms`].
    pub outlives_ms: u64,
}

/// The last restore from a backup, or recovery from one manager.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Recovery {
    /// The last revision of the log that was restored.
    pub restored: u64,
    /// Its time, in ms since 1970.
    pub at_ms: u64,
    /// The newest revision that a surviving node knew.
    pub survived: u64,
    /// The changes up to that revision which the restored log lacks, as sentences.
    pub lost: Vec<String>,
}
