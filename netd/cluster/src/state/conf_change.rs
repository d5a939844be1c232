//! Changes of Raft's membership. They are log entries, like commands. `netd-raft` carries them out, and the state
//! machine records them, so that it knows which Raft ids have been used.

use serde::{Deserialize, Serialize};

/// Raft id of the manager that founds a cluster, and the first id that the log gives out. A log that begins at index 1
/// began with this manager as its only voter.
pub const FOUNDER: u64 = 1;

/// A membership change. Several steps enter joint consensus; an empty change leaves it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ConfChange {
    /// Steps, carried out at once.
    pub steps: Vec<(ConfStep, u64)>,
}

/// A member's new status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfStep {
    Voter,
    /// It gets the log and does not vote.
    Learner,
    Remove,
}
