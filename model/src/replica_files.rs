//! The log's record of where each replica's files are (docs/design/volumes.md#the-files-of-replicas).
//!
//! The [register](crate::register) knows volumes by their names. This record knows them by the path at which a replica
//! sees them, so it still leads to the files after a volume or a service has got another name.

use serde::{Deserialize, Serialize};

use crate::{Name, NodeId, defaults::is_default};

/// The files that one replica has, or has had.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReplicaFiles {
    /// Empty for a service without a stack.
    pub stack: String,
    pub service: Name,
    pub slot: u32,
    /// The oldest come first.
    pub files: Vec<RecordedFiles>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub mount_change: Option<MountChange>,
}

impl ReplicaFiles {
    pub fn new(stack: String, service: Name, slot: u32) -> ReplicaFiles {
        ReplicaFiles {
            stack,
            service,
            slot,
            files: Vec::new(),
            mount_change: None,
        }
    }
}

/// An update that gives a replica other mounts, for as long as a rule may hold it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct MountChange {
    /// The generation that the replica had before. The service's rollout keeps its template.
    pub former_generation: u64,
    /// A service that has the new files, and beside which the replica must not write. It is stored so that its
    /// change renews the replica's placement and assignment.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rival: Option<Name>,
}

impl MountChange {
    pub fn new(former_generation: u64, rival: Option<Name>) -> MountChange {
        MountChange {
            former_generation,
            rival,
        }
    }
}

/// One writable mount of a replica, on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RecordedFiles {
    /// The path inside the task.
    pub target: String,
    /// The name of a volume, or the path of a bind.
    pub source: String,
    /// The directory within the volume, if the replica mounts only that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub subpath: Option<String>,
    pub node: NodeId,
    /// Names the node after its removal.
    pub hostname: String,
    pub state: FilesState,
    /// Revision of the last change. A node's response to an earlier question does not count.
    pub revision: u64,
    /// `None` until the node has reported it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub directory: Option<DirectoryId>,
    /// The replica is a global service's, so its slot is the id of its node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_global: bool,
    /// For an unnamed volume that netd keeps: the name of the image or program that has written it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub kept_for: Option<String>,
    /// Another directory has taken the place of the recorded one, while no rule made the replica wait.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_replaced: bool,
    /// The entry was orphaned or released before the leader had seen the replica start on these files.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_unwitnessed: bool,
    /// Another service has begun to write to these files while the replica was away, and it has not started since.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_lent: bool,
}

impl RecordedFiles {
    /// Creates the entry for a replica that has just been placed on `node`.
    pub fn new(target: String, source: String, node: NodeId) -> RecordedFiles {
        RecordedFiles {
            target,
            source,
            subpath: None,
            node,
            hostname: String::new(),
            state: FilesState::Placed,
            revision: 0,
            directory: None,
            is_global: false,
            kept_for: None,
            was_replaced: false,
            is_unwitnessed: false,
            was_lent: false,
        }
    }
}

/// What some recorded files are to their replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum FilesState {
    /// The replica was sent to them. Its task may have written there, but the leader has not seen it start.
    Placed,
    /// They are the replica's data.
    Current,
    /// They were its data when its service was removed.
    Orphaned,
    /// It has gone on without them.
    Left,
    /// The user allows it to go on without them.
    Released,
    /// They are on a server or in memory, and tie it to no node.
    Shared,
    /// They are on a server, and the replica has lost its place or its mount.
    Unmounted,
}

/// Tells a directory from a later one at the same path. It has no device number, since a reboot may change that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct DirectoryId {
    /// Number of its inode, which the file system may reuse.
    pub inode: u64,
    /// Its birth time in ns since 1970; null if the file system stores none.
    pub born_ns: Option<u64>,
}

impl DirectoryId {
    pub fn new(inode: u64, born_ns: Option<u64>) -> DirectoryId {
        DirectoryId { inode, born_ns }
    }
}

/// A service that has had a directory as a writable mount since that directory was empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct DirectoryWriter {
    /// Its name. It may have been removed since.
    pub service: Name,
    /// The path of the mount inside its tasks.
    pub target: String,
    /// A hash of the image's repository, the entry point and the command of its latest start there.
    pub program: String,
    /// A hash of its variables at that start.
    pub variables: String,
}

impl DirectoryWriter {
    pub fn new(service: Name, target: String, program: String, variables: String) -> DirectoryWriter {
        DirectoryWriter {
            service,
            target,
            program,
            variables,
        }
    }
}

/// Files that a task must not start without.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ExpectedFiles {
    /// How they concern the task.
    pub kind: Expectation,
    /// The service that has written them.
    pub service: Name,
    /// Whether one of its replicas has run on them, and no other service has come to them in its absence.
    pub is_current: bool,
    /// Whether that service was removed since.
    pub is_orphaned: bool,
    /// The task's own service, if it would replace or take over from one that still has these files; else null.
    pub successor: Option<Name>,
    /// Whether another service has given up the source that the task has at their path, or was removed from it.
    pub is_source_handed_over: bool,
    /// Their path inside that service's task.
    pub target: String,
    /// The name of a volume, or the path of a bind.
    pub source: String,
    /// Their directory within the volume; null for the whole of it.
    #[serde(default)]
    pub subpath: Option<String>,
    /// Id of their node.
    pub node: NodeId,
    /// Its host name.
    pub hostname: String,
    /// Whether they are on the disk of the task's node.
    pub is_local: bool,
    /// Their directory; null if it is not known.
    pub directory: Option<DirectoryId>,
}

impl ExpectedFiles {
    /// Describes the `files` of `service` for a task on `task_node`.
    pub fn new(kind: Expectation, service: Name, files: &RecordedFiles, task_node: NodeId) -> ExpectedFiles {
        ExpectedFiles {
            kind,
            service,
            is_current: files.state == FilesState::Current && !files.was_lent,
            is_orphaned: files.state == FilesState::Orphaned,
            successor: None,
            is_source_handed_over: false,
            target: files.target.clone(),
            source: files.source.clone(),
            subpath: files.subpath.clone(),
            node: files.node,
            hostname: files.hostname.clone(),
            is_local: files.node == task_node && !matches!(files.state, FilesState::Shared | FilesState::Unmounted),
            directory: files.directory,
        }
    }

    /// Returns their source, followed by their subpath.
    pub fn location(&self) -> String {
        match &self.subpath {
            Some(subpath) => format!("{}/{subpath}", self.source),
            None => self.source.clone(),
        }
    }
}

/// How some recorded files concern a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Expectation {
    /// The task mounts them, and waits if they are gone.
    Mounted,
    /// Its replica had them. The task waits if their path would be empty.
    Former,
    /// An earlier service of its stack had them. The task waits if it has an empty mount at their path.
    Inherited,
    /// An update gives them to the task, but a service that must not share them keeps them. The task waits.
    Contested,
    /// A task on another node runs the same program on a source of this name, and comes first. The task waits if its
    /// image is a database, and the source is on shared storage. Without a `successor`, the other task is to stop.
    Served,
}
