//! Lines of `GET /v1/watch/RESOURCE`, and the headers of lists.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{NodeHealth, TaskState};
use crate::{
    ids::{EndpointId, Name, NodeId},
    intent::{Availability, Machine, Network, Role, Service},
};

/// Answer header of a list: the value for `resume` that makes a watch continue from this list.
pub const POSITION_HEADER: &str = "netd-position";

/// Answer header of a list: the value for `after` that gives the next page. Absent on the last page.
pub const NEXT_HEADER: &str = "netd-next";

/// A line of `GET /v1/watch/RESOURCE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "{T}Line"))]
pub struct WatchLine<T> {
    /// Meaning of the line.
    #[serde(rename = "type")]
    pub kind: LineKind,
    /// Identifies the object of `put` and `remove`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The whole object of `put`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub object: Option<T>,
    /// The value for `resume` that continues after this line. Absent within a snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub position: Option<String>,
    /// In `synced`, with `revisions=true`: the client has all changes up to this revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

impl<T> WatchLine<T> {
    /// The position that continues after this line. `None`: a new snapshot is needed.
    pub fn resume(&self) -> Option<String> {
        self.position.clone()
    }
}

/// Meaning of a watch's line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum LineKind {
    /// A snapshot begins. The client discards what it knew.
    Reset,
    /// The object is new or has changed.
    Put,
    /// The object is removed, or no longer has the requested labels.
    Remove,
    /// The client has everything up to this line's position.
    Synced,
    /// A type of a later release. Clients skip it.
    #[serde(other)]
    Other,
}

/// The configuration of a service. Its key in a watch is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceInfo {
    /// Name of the service.
    pub name: Name,
    /// Configuration of the service, with its virtual addresses and its last change.
    #[serde(flatten)]
    pub service: Service,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
}

/// The configuration of a network. Its key in a watch is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkInfo {
    /// Name of the network.
    pub name: Name,
    /// Configuration and addresses of the network.
    #[serde(flatten)]
    pub network: Network,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
}

/// A secret or config without its content. Its key in a watch is its name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FileInfo {
    /// Its name.
    pub name: String,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
    /// Whether the content is a template.
    pub template: bool,
}

/// The configuration and health of a node. Its key in a watch is its id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeInfo {
    /// Id of the node.
    pub id: NodeId,
    /// Host name.
    pub hostname: String,
    /// Manager or worker.
    pub role: Role,
    /// Whether the scheduler may place tasks on it.
    pub availability: Availability,
    /// Health as the node that answers sees it.
    pub health: NodeHealth,
    /// Labels, used by placement constraints.
    pub labels: BTreeMap<String, String>,
    /// Maximum number of tasks; null: no limit.
    pub max_tasks: Option<u32>,
    /// Hardware and operating system as the node reports them.
    pub machine: Machine,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
    /// Address that the node advertises; null: not seen yet.
    pub addr: Option<String>,
    /// Address of the managers' RPC, `ip:port`; managers only.
    pub manager_addr: Option<String>,
    /// Whether it leads the managers, as the node that answers sees it.
    #[serde(default)]
    pub leader: bool,
    /// Version of netd on the node.
    pub version: Option<String>,
}

/// A task that is placed on a node. Its key in a watch is `ID@NODE`, since a moving slot has two tasks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskInfo {
    /// Id of the task, `SERVICE.SLOT`.
    pub id: EndpointId,
    /// Name of its service.
    pub service: Name,
    /// Slot of the service that it fills.
    pub slot: u32,
    /// Id of its node.
    pub node: NodeId,
    /// False while it only runs until its successor on another node is ready.
    pub desired: bool,
    /// Current stage.
    pub state: TaskState,
    /// Details for the user.
    pub message: String,
    /// Number of restarts on that node.
    pub restarts: u32,
    /// Generation of the service that it was started from; 0: not reported.
    pub generation: u64,
    /// Result of its health check; null: no health check, or no success yet.
    pub health: Option<bool>,
    /// Process id on its node.
    pub pid: Option<u32>,
    /// Whether it has used up its restarts on that node.
    pub exhausted: bool,
}

/// A change that a node has observed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Event {
    /// Time of the observation, in milliseconds since 1970 by the clock of the node that answers.
    pub at_ms: u64,
    /// Kind of the object: `service`, `network`, `node`, `secret`, `config`, `task` or `endpoint`.
    pub kind: String,
    /// Name or id of the object; the host name of a node.
    pub name: String,
    /// Kind of the change.
    pub action: EventAction,
    /// Id of the node, or of the node that has the task or endpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeId>,
    /// New health of a node, or new state of a task, an endpoint or a service's rolling update.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Details for the user.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The object's `meta.id`. Absent for tasks and endpoints.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
}

/// Kind of an observed change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum EventAction {
    /// The object is new.
    Created,
    /// Its configuration or state has changed.
    Updated,
    /// The object is gone.
    Removed,
}
