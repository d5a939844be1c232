//! What a runner needs to keep a second writer off the files of a task.

use std::collections::{BTreeMap, BTreeSet};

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
    /// Whether the service had a similar one beside it before netd guarded data. Two such services may share their files.
    pub is_older_sharer: bool,
    /// The service's stack, if it has one.
    pub stack: Option<String>,
    /// Whether the service is a job.
    pub is_job: bool,
    /// Whether a copy of the task waits only if both belong to stacks, as with the policy `move`.
    pub guards_only_stacks: bool,
    /// Whether all rules for data hold, as with the policy `stay`.
    pub is_strict: bool,
    /// The source of each of `run.mounts`, with its subpath, before its templates were expanded.
    pub sources: Vec<String>,
    /// Those of `sources` that an update, which has not reached this task yet, takes from the service.
    pub gives_up: BTreeSet<String>,
    /// Services of the same stack whose files this one may have taken over.
    #[cfg_attr(feature = "schema", schemars(with = "BTreeMap<String, Handover>"))]
    pub takes_over: BTreeMap<Name, Handover>,
    /// Hash of the names of its volumes, binds, secrets and configs, which tell two services of one stack apart. Empty if
    /// only the variables do.
    pub inputs: String,
    /// Whether a database's files get only one server, even among the replicas of a service.
    pub guards_databases: bool,
}

/// The sources that a service and a sibling in its stack have not been deployed with together. The two must not write to
/// the same files through any of them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct Handover {
    /// Whether the stack's file lacked the sibling.
    pub has_left_file: bool,
    /// Sources that the service has gained.
    pub ours: BTreeSet<String>,
    /// Sources of the sibling that may be the same files.
    pub theirs: BTreeSet<String>,
}
