//! The runs of one slot on one node.

use serde::{Deserialize, Serialize};

use super::TaskStatus;
use crate::ids::{EndpointId, NodeId};

/// The runs of a slot on one node, for a service with an image. Its key in a watch is `ID@NODE`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskHistory {
    /// Id of the task, `SERVICE.SLOT`.
    pub id: EndpointId,
    /// `meta.id` of its service.
    pub service_id: String,
    /// Slot of the service.
    pub slot: u32,
    /// Id of the node.
    pub node: NodeId,
    /// Whether the slot should run on that node. The first of `runs` is then the current one.
    pub desired: bool,
    /// The last status of each run, the newest first.
    pub runs: Vec<TaskStatus>,
    /// Most runs to show for the slot on all nodes together; 0: not reported.
    #[serde(default)]
    pub limit: u32,
}
