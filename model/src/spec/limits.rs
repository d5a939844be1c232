//! Resource limits of a task.

use serde::{Deserialize, Serialize};

use super::Resources;

/// The most that one task may use. 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// CPU time in thousandths of a CPU.
    pub cpu_milli: u64,
    /// Memory, bytes.
    pub memory: u64,
    /// Number of processes and threads.
    pub pids: u64,
}

impl Limits {
    /// Whether a limit is above all that a machine has. A capacity of 0 is unknown, and passes.
    pub fn exceed(&self, capacity: Resources) -> bool {
        (1..self.cpu_milli).contains(&capacity.cpu_milli) || (1..self.memory).contains(&capacity.memory)
    }
}
