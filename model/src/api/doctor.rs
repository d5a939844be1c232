//! The report of `netctl doctor`.

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// `GET /v1/doctor`: checks of the hosts, and of the network between them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DoctorReport {
    /// Results, ordered by check.
    pub findings: Vec<Finding>,
}

/// A result of one check on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Finding {
    /// Name of the check, such as `mtu` or `clock`. Later releases may add names.
    pub check: String,
    /// Host name of the node.
    pub node: String,
    /// Id of the node; null outside a cluster.
    pub node_id: Option<NodeId>,
    /// Outcome of the check.
    pub verdict: DoctorVerdict,
    /// The observation behind the verdict.
    pub reason: String,
    /// A command to run on that node, or advice. May be empty.
    pub fix: String,
    /// Whether `POST /v1/doctor/fix` on that node applies the fix.
    pub fixable: bool,
}

/// Outcome of a check, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum DoctorVerdict {
    /// The check passed.
    Ok,
    /// The check found a fault, and the fix was applied.
    Fixed,
    /// The check could not run.
    Skipped,
    /// Everything works, but something needs attention.
    Warning,
    /// Something does not work. `netctl doctor` exits with 5.
    Failed,
}
