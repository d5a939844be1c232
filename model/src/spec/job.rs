//! Jobs: services whose tasks run to their end.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

/// Each slot runs until it has succeeded once, or the restart policy gives up. Any change of the service runs all anew.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Job {
    /// Most tasks of a replicated job that run at a time. Default: all.
    pub max_concurrent: Option<NonZeroU32>,
}
