//! Requests and answers about nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::intent::Availability;
use crate::intent::Machine;
use crate::intent::Role;
use crate::row::Datapath;
use crate::spec::Resources;

/// Health of a node as another node sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeHealth {
    /// The node's daemon responds.
    Ready,
    /// The daemon is silent, but the host responds. Its data path still forwards, so its backends stay in use.
    DaemonDown,
    /// The host is silent. Its backends get no new flows.
    Down,
    /// The node has not been seen yet.
    Unknown,
}

/// A node of the cluster. `GET /v1/nodes` returns a list of these.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeView {
    /// Id of the node.
    pub id: NodeId,
    /// Host name.
    pub hostname: String,
    /// Manager or worker.
    pub role: Role,
    /// Whether the scheduler may place tasks on it.
    pub availability: Availability,
    /// Health as this node sees it; on a manager, as the leader sees it.
    pub health: NodeHealth,
    /// Whether it is the leader of the managers.
    pub leader: bool,
    /// Whether it is the node that answers this request.
    pub me: bool,
    /// Address that other nodes send VXLAN packets to.
    pub addr: Option<String>,
    /// Data path that the node uses.
    pub datapath: Option<Datapath>,
    /// Reason for that data path; null: not reported. Managers know it for all nodes, a worker only for itself.
    #[serde(default)]
    pub datapath_why: Option<String>,
    /// Place of the published ports' rules in the kernel; only for the node that answers this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub here: Option<super::DatapathLocation>,
    /// Version of netd on the node.
    pub version: Option<String>,
    /// Newest revision that the node has reported as applied; known to managers.
    pub applied: Option<u64>,
    /// Number of tasks placed on it. Tasks that are moving away count until they have ended.
    pub tasks: u32,
    /// Number of tasks that have stopped here to move, and whose successors are not ready yet.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub awaited_successors: u32,
    /// Labels, used by placement constraints.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Maximum number of tasks; null: no limit.
    #[serde(default)]
    pub max_tasks: Option<u32>,
    /// Hardware and operating system as the node reports them.
    #[serde(default)]
    pub machine: Machine,
    /// Sum of the resources that its tasks reserve.
    #[serde(default)]
    pub reserved: Resources,
    /// Capacity that no task has reserved; null: the node has not reported its capacity.
    #[serde(default)]
    pub free: Option<Resources>,
    /// Changes that the node could not apply, from its last report.
    pub problems: Vec<String>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
}

/// `POST /v1/nodes/NODE`: changes a node. Fields that are left out keep their values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct NodeChange {
    /// New availability.
    pub availability: Option<Availability>,
    /// Labels to set; null removes a label.
    pub labels: BTreeMap<String, Option<String>>,
    /// Maximum number of tasks; 0: no limit.
    pub max_tasks: Option<u32>,
    /// Annotations to set; null removes one.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: BTreeMap<String, Option<String>>,
}

/// `POST /v1/nodes/NODE/role`: promotes or demotes a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RoleChange {
    /// New role.
    pub role: Role,
    /// Change the role even if too few of the remaining managers can be reached.
    #[serde(default)]
    pub force: bool,
}

/// Answer to `POST /v1/nodes/NODE/role`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RoleAnswer {
    /// Id of the node.
    pub node: NodeId,
    /// Revision that contains the change.
    pub revision: u64,
    /// Message for the user.
    pub message: String,
    /// Advice about the number of managers.
    pub warning: Option<String>,
}

/// Answer to every change of the cluster's configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ChangeAnswer {
    /// Revision that contains the change. `GET /v1/convergence` tells when all nodes have applied it.
    pub revision: u64,
    /// Message for the user, for example the subnet that was chosen.
    pub message: String,
}

/// How often a node received the cluster's configuration whole, and how often as increments. A node that reconnects
/// after a few megabytes of changes, or to a manager with the same state, gets increments only.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct IntentTransfers {
    /// Number of full copies.
    pub whole: u64,
    /// Number of increments.
    pub increments: u64,
}

/// Writes to a node's kernel by its reconciler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct KernelWrites {
    /// Writes in the last pass.
    pub last: u64,
    /// Writes since netd started.
    pub total: u64,
    /// Passes since netd started.
    pub runs: u64,
}

/// A line of `GET /v1/watch?resource=nodes`: all nodes, sent again at each change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodesUpdate {
    /// Health of each node, as the node that answers sees it.
    pub nodes: BTreeMap<NodeId, NodeHealth>,
}
