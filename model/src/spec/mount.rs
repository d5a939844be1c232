//! Mounts of a task, and the files that it gets from secrets and configs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::defaults::is_default;

/// A file system that only the task sees.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Mount {
    /// Origin of the files.
    #[serde(rename = "type")]
    pub kind: MountKind,
    /// A path of the host, or the name of a volume, which may have templates. Empty: a volume of this task alone.
    #[serde(skip_serializing_if = "is_default")]
    pub source: String,
    /// Absolute path inside the task.
    #[serde(skip_serializing_if = "is_default")]
    pub target: String,
    /// Forbids writes.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Of a bind mount: `private`, `slave` or `shared`, each also with `r` before it. Default: `rprivate`.
    #[serde(skip_serializing_if = "is_default")]
    pub propagation: Option<String>,
    /// Of a tmpfs, bytes. Default: half the memory.
    #[serde(skip_serializing_if = "is_default")]
    pub size: u64,
    /// Permission bits of a tmpfs. Default: 1777 in octal.
    #[serde(skip_serializing_if = "is_default")]
    pub mode: Option<u32>,
    /// Leaves a new volume empty instead of filling it from the image.
    #[serde(skip_serializing_if = "is_default")]
    pub no_copy: bool,
    /// Docker's driver of a new volume. Containers only.
    #[serde(skip_serializing_if = "is_default")]
    pub driver: Option<String>,
    /// Options of that driver.
    #[serde(skip_serializing_if = "is_default")]
    pub driver_options: BTreeMap<String, String>,
    /// Labels of a new volume.
    #[serde(skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Mounts only this folder of a volume. Containers of Docker 26 and newer only.
    #[serde(skip_serializing_if = "is_default")]
    pub subpath: Option<String>,
    /// Leaves out the file systems below the source of a bind mount. Containers only.
    #[serde(skip_serializing_if = "is_default")]
    pub non_recursive: bool,
    /// Allows executing the files of a tmpfs. Containers only.
    #[serde(skip_serializing_if = "is_default")]
    pub exec: bool,
}

/// Further options of a container's bind mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct BindOptions {
    /// Creates a missing source as a folder.
    #[serde(skip_serializing_if = "is_default")]
    pub create_source: bool,
    /// The file systems below a read-only bind. Default: read-only if the node's runtime can make them so.
    #[serde(skip_serializing_if = "is_default")]
    pub submounts: Option<Submounts>,
}

/// Access to the file systems below a read-only bind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Submounts {
    /// They stay as on the host.
    Writable,
    /// They are read-only, or the task does not start.
    ReadOnly,
}

/// Origin of the files of a mount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    /// A folder on the node. A named one outlives its tasks.
    #[default]
    Volume,
    /// A file or folder of the host.
    Bind,
    /// Memory.
    Tmpfs,
}

/// A secret or config as a file of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct FileReference {
    /// Name of the secret or config.
    #[serde(skip_serializing_if = "is_default")]
    pub source: String,
    /// Path of the file. Default: that name.
    #[serde(skip_serializing_if = "is_default")]
    pub target: Option<String>,
    /// Owner of the file.
    #[serde(skip_serializing_if = "is_default")]
    pub uid: u32,
    /// Group of the file.
    #[serde(skip_serializing_if = "is_default")]
    pub gid: u32,
    /// Permission bits. Default: 444 in octal.
    #[serde(skip_serializing_if = "is_default")]
    pub mode: Option<u32>,
}
