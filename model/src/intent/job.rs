//! The progress of jobs.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::SlotSet;
use crate::ids::NodeId;

/// The slots of a job's current run that have ended for good. They are no longer placed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct JobProgress {
    pub completed: SlotSet,
    /// The restart policy has given these up.
    pub failed: SlotSet,
    /// The nodes that have the logs of the highest [`JobProgress::LISTED`] of these slots.
    pub ran_on: BTreeMap<NodeId, SlotSet>,
}

impl JobProgress {
    /// Bounds what each end sends to every node: a node's slots form few ranges only until the first ones end.
    pub const LISTED: u32 = 1000;

    pub fn has_ended(&self, slot: u32) -> bool {
        self.completed.contains(slot) || self.failed.contains(slot)
    }
}

/// Writes no bytes in the binary form, which must stay that of release 0.1. A snapshot has an extension instead.
pub(super) fn to_json_only<T: Serialize, S: Serializer>(value: &T, to: S) -> Result<S::Ok, S::Error> {
    match to.is_human_readable() {
        true => value.serialize(to),
        false => to.serialize_unit(),
    }
}

pub(super) fn from_json_only<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
    match from.is_human_readable() {
        true => T::deserialize(from),
        false => Ok(T::default()),
    }
}
