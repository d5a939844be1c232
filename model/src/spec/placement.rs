//! Rules for the placement of a service's tasks.

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// Constraints and preferences for nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct PlacementSpec {
    /// Conditions that a node must meet, all of them: `node.labels.zone==a`, `node.hostname!=db*`, `node.role==worker`,
    /// `node.platform.arch==/x86.*/`.
    pub constraints: Vec<String>,
    /// Services whose tasks a node must already run, all of them.
    pub near: Vec<Name>,
    /// Services whose tasks a node must not run. The service's own name limits it to one task a node.
    pub apart: Vec<Name>,
    /// Services that must each have a ready task somewhere before any task is placed.
    pub after: Vec<Name>,
    /// Node labels over whose values tasks are spread evenly, the most important first: `node.labels.zone`.
    pub spread: Vec<String>,
    /// Preference among the remaining nodes.
    pub strategy: Strategy,
    /// Maximum number of the service's tasks on one node. Default: no limit.
    pub max_per_node: Option<u32>,
    /// Resources that each task reserves.
    pub reserve: Resources,
}

/// Preference among suitable nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Strategy {
    /// The node with the fewest tasks of the service, then with the fewest tasks.
    #[default]
    Spread,
    /// The fullest node that has room.
    Binpack,
    /// A pseudo-random node, derived from the service and the slot.
    Random,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Resources {
    /// CPU time in thousandths of a CPU.
    pub cpu_milli: u64,
    /// Memory, bytes.
    pub memory: u64,
}
