//! The record of a slot that has left a node because its task kept failing at the start.

use serde::{Deserialize, Serialize};

use crate::NodeId;

/// What a slot takes along from such a move. It ends with the slot's next update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MoveAfterFailures {
    /// The generation of the task that failed.
    pub generation: u64,
    /// The node to which the slot has moved.
    pub to: NodeId,
    /// The restarts that count towards its limit there too.
    pub attempts: u32,
    /// The log time of the move, in ms.
    pub at_ms: u64,
}
