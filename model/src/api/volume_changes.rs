//! API types that list, move and remove the copies of volumes (docs/design/volumes.md).
//!
//! Volumes are local to a node, so one name can have a *copy* on several nodes. The managers' log records which
//! copy holds the data of each *slot* (a replica of a service), and tasks are placed on that node, their *home*.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{ApiError, Code, Name, NodeId, register::CopyState};

/// Checks that `name` is a valid volume name, which makes it safe in a path and in a URL's query.
pub fn check_volume_name(name: &str) -> Result<(), ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if (1..=255).contains(&name.len()) && !name.starts_with('.') && name.chars().all(is_allowed) {
        return Ok(());
    }

    let message = format!("\"{name:.80}\" is not the name of a volume, which has letters, digits, _, . and -");
    Err(ApiError::new(Code::Invalid, message, "netctl volume ls"))
}

/// A volume on one node, as the log has recorded it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecordedCopy {
    /// Name of the volume.
    pub name: String,
    /// Id of the node, which may have been removed.
    pub node: NodeId,
    /// Its host name.
    pub hostname: String,
    /// Whether tasks may use it.
    pub state: CopyState,
    /// The services that have their data in it.
    pub services: BTreeSet<Name>,
    /// The services that wrote to it, and went on with another copy or no longer mount it.
    pub left_by: BTreeSet<Name>,
    /// The removed services that had their data in it.
    #[serde(default)]
    pub former_users: BTreeSet<Name>,
    /// If netd keeps it as an unnamed volume: its path inside the task.
    #[serde(default)]
    pub unnamed_target: Option<String>,
}

/// A task that goes on without files which it or its predecessor had. `GET /v1/volumes/left-behind` lists them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LeftBehind {
    /// Name of the task's service.
    pub service: Name,
    /// Its slot.
    pub slot: u32,
    /// Id of the node that has the task now.
    pub node: NodeId,
    /// Names the volume and its node, with the commands to return to it or to give it up.
    pub message: String,
    /// Whether this is only a note, and no problem of the cluster, as when the service itself says `move`.
    pub accepted: bool,
}

/// `POST /v1/volumes/prepare-drain`: checks that all data of a node's tasks can move, and keeps their unnamed volumes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct PrepareDrain {
    /// Id or host name of the node.
    pub node: String,
    /// Accepts tasks whose binds may have other files on their next node.
    pub ignore_binds: bool,
}

/// `POST /v1/volumes/NAME/move`: copies a volume to another node, and takes its tasks along.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct MoveVolume {
    /// Id or host name of the target. Default: the least loaded node that can take the volume and its tasks.
    pub to: Option<String>,
    /// Id or host name of the source. Default: the only node with a current copy.
    pub from: Option<String>,
    /// Moves the tasks although their binds may have other files on the target.
    pub ignore_binds: bool,
}

/// A move that has begun. Once it has succeeded, `GET /v1/volumes/NAME/move` answers with 404.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MoveView {
    /// Host name of the source.
    pub from: String,
    /// Id of the target.
    pub node: NodeId,
    /// Host name of the target.
    pub to: String,
    /// The volumes that move, because tasks use them together. Empty if the volume was there already.
    pub volumes: BTreeSet<String>,
    /// The services whose tasks move.
    pub services: BTreeSet<Name>,
    /// The present step, in words.
    pub step: String,
    /// Bytes of the present volume's archive that have been sent.
    pub sent: u64,
    /// That volume's space on disk in bytes, if it is known.
    pub bytes: Option<u64>,
    /// Why the move was given up. Its tasks then run on the source again.
    pub failure: Option<String>,
}

/// `POST /v1/volumes/NAME/use`: sends the volume's tasks to a copy that exists already.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct UseVolume {
    /// Id or host name of the node with that copy.
    pub node: String,
}

/// `POST /v1/volumes/NAME/remove`: deletes one node's copy.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct RemoveVolume {
    /// Id or host name of the node. Default: the source of the last move.
    pub node: Option<String>,
    /// Deletes no file. Tasks only stop waiting for the copy, as is needed when its node is lost.
    pub forget: bool,
}

/// `POST /v1/volumes/release`: lets tasks go on without the files that a service has had at a path. Deletes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ReleaseFiles {
    /// The service that has written them. It may have been removed.
    pub service: Name,
    /// Their path inside its tasks.
    pub path: String,
    /// Id or host name of their node. Default: all nodes.
    #[serde(default)]
    pub node: Option<String>,
    /// The name of their volume, or the path of their bind. A request that could mean different files is refused.
    #[serde(default)]
    pub source: Option<String>,
}

/// `POST /v1/services/NAME/homes`: says where the volumes of slots are, before they first run.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct SlotHomes {
    /// Ids of nodes, by slot.
    pub slots: BTreeMap<u32, NodeId>,
}
