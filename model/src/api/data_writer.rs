//! What a runner needs to keep two copies of one program off the same files.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// Describes the service of a task that writes to a named volume or a bind mount.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct DataWriter {
    /// Time of the service's creation, in milliseconds since 1970; 0: unknown. The older of two copies starts.
    pub created_ms: u64,
    /// Number of the service. It orders services that were created in the same millisecond.
    pub index: u32,
    /// Hash of the task's environment before its templates were expanded.
    pub environment: String,
    /// Similar services of the same stack that had left the stack's file when this service was deployed.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub replaces: BTreeSet<Name>,
    /// Whether the label `netd.share-data` lets any other service run the same program on the same files.
    pub shares_with_all: bool,
    /// Services that may do so because of `netctl stack deploy --share-data`.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub shares_with: BTreeSet<Name>,
    /// Whether the service had a similar one beside it before release 0.5. Two such services may share their files.
    pub is_older_sharer: bool,
}
