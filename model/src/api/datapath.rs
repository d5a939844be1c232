//! Tells other tools where a data path is in the kernel.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::spec::FlowTimeouts;

/// netd's data path in one network namespace of the node that answers. Use it to point other tools at the right place.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DatapathLocation {
    /// Path of the network namespace; null: the host's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// netd's devices there, name to purpose.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<String, String>,
    /// Place that holds the rules, in words.
    pub rules: String,
    /// How long idle flows are remembered there; null: not configurable there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<FlowTimeouts>,
    /// Commands that show the data path. Run them as root on that node.
    pub look: Vec<String>,
}
