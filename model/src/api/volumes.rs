//! API types of `/v1/volumes`, which finds out where volumes and bind-mounted paths are, and who uses them.
//!
//! None of this is stored. Each [`DataSearch`] goes to the nodes, and yields one [`DataReport`] for each.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    ApiError, Name, NodeId,
    replica_files::{DirectoryId, DirectoryWriter},
};

/// `POST /v1/volumes/search`: the data to look for.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct DataSearch {
    /// Names of volumes. One that ends with `*` stands for all names with that beginning.
    pub volumes: BTreeSet<String>,
    /// Absolute paths of the host.
    pub paths: BTreeSet<String>,
    /// Also finds the volumes of this Compose project's containers.
    pub project: Option<String>,
    /// Images whose declared volumes to report.
    pub images: BTreeSet<String>,
    /// Whether to measure the volumes.
    pub sizes: bool,
}

impl DataSearch {
    /// Whether an entry of `volumes` stands for the volume `name`.
    pub fn matches(pattern: &str, name: &str) -> bool {
        pattern
            .strip_suffix('*')
            .map_or(pattern == name, |start| name.starts_with(start))
    }
}

/// One node's answer, or why it gave none.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DataReport {
    /// Id of the node.
    pub node: NodeId,
    /// Its host name.
    pub hostname: String,
    /// Whether it is a confined worker, whose word must not bring it a task.
    pub confined: bool,
    /// Null: the node gave no answer, and may have any data.
    pub data: Option<NodeData>,
    /// Why it gave no answer.
    pub error: Option<ApiError>,
}

/// The data that one node has. A volume or path that it lacks has no entry.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeData {
    /// Volumes of Docker by name.
    pub volumes: BTreeMap<String, DataStore>,
    /// Volumes of process tasks by name.
    pub process_volumes: BTreeMap<String, DataStore>,
    /// The paths of the request.
    pub paths: BTreeMap<String, DataStore>,
    /// The images of the request, each with the paths that it declares as volumes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub images: BTreeMap<String, BTreeSet<String>>,
}

impl NodeData {
    /// Looks up a volume of Docker or of process tasks. If both exist, prefers one that has files.
    pub fn volume(&self, name: &str) -> Option<&DataStore> {
        let both = self.volumes.get(name).into_iter().chain(self.process_volumes.get(name));
        both.min_by_key(|store| store.empty)
    }

    /// Whether the node's own disk has files under this name.
    pub fn has_files(&self, name: &str) -> bool {
        self.volume(name).is_some_and(|store| !store.empty && !store.remote)
    }
}

/// `POST /v1/volumes/declared`: an image, which this node pulls if it must.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ImageQuestion {
    /// Name of the image.
    pub image: String,
    /// Docker's `AuthConfig` for its registry, as JSON.
    pub registry_auth: Option<crate::api::Payload>,
}

/// The volumes that an image declares.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeclaredVolumes {
    /// Their paths inside a container.
    pub targets: BTreeSet<String>,
}

/// A volume, folder or file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DataStore {
    /// Its place on the host; null if a driver provides the files.
    pub path: Option<String>,
    /// Whether its files are on a server or with a plug-in, so that other nodes may have the same.
    pub remote: bool,
    /// Whether it is a path that keeps nothing on this node's disks: a socket, a device, or one on a network file system.
    #[serde(default)]
    pub external: bool,
    /// Whether it is known to hold no data: an empty folder or file, a socket or a device.
    pub empty: bool,
    /// Tells it from a later directory at the same path. Absent for anything but a directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<DirectoryId>,
    /// The services that have written to it since a task found it empty, without jobs. Absent if the node does not know
    /// who has begun it. It records that only where all rules for data can hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writers: Option<Vec<DirectoryWriter>>,
    /// Its space on disk in bytes; null if it was not measured, or had too many files for the time.
    pub bytes: Option<u64>,
    /// The tasks and containers that mount it, stopped ones included.
    pub users: Vec<DataUser>,
}

/// A task or container that mounts some data.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DataUser {
    /// Id of the task, or name of a container that netd does not run.
    pub name: String,
    /// The task's service; null for such a container.
    pub service: Option<Name>,
    /// Its Compose project.
    pub project: Option<String>,
    /// Its service in that project.
    pub project_service: Option<String>,
    /// Path of the mount inside it.
    pub target: String,
    /// Whether the mount is writable.
    pub writes: bool,
    /// Whether it mounts a folder above or below the data instead.
    pub nested: bool,
    /// Whether it is running, paused or restarting.
    pub running: bool,
    /// Whether it is stopped, but starts with Docker because its restart policy is `always`.
    pub starts_again: bool,
}
