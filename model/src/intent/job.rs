//! The progress of jobs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::SlotSet;
use crate::ids::NodeId;

/// The slots of a service that have ended for good. Those of a job are no longer placed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobProgress {
    pub completed: SlotSet,
    /// The restart policy has given these up.
    pub failed: SlotSet,
    /// The nodes that have the logs of the highest [`JobProgress::LISTED`] of a job's slots, and of all of another
    /// service's.
    pub ran_on: BTreeMap<NodeId, SlotSet>,
}

impl JobProgress {
    /// Bounds what each end sends to every node: a node's slots form few ranges only until the first ones end.
    pub const LISTED: u32 = 1000;

    pub fn has_ended(&self, slot: u32) -> bool {
        self.completed.contains(slot) || self.failed.contains(slot)
    }
}
