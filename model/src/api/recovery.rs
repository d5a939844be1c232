//! API responses about disaster recovery, which the module `cluster::recovery` explains.
//!
//! [`BackupView`] previews a backup before it is restored. Nodes that survived may know of changes that the backup
//! lacks, so the restored manager waits for their reports. [`RecoveryView`] shows that progress.

use serde::{Deserialize, Serialize};

use crate::Name;

/// Answer to `POST /v1/cluster/restore/preview`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackupView {
    /// Id of the cluster.
    pub cluster: String,
    /// Version of the netd that made the backup.
    pub version: String,
    /// When it was made, in ms since 1970. Null if the backup does not say.
    pub made_ms: Option<u64>,
    /// Time of the newest change in it, likewise; 0: unknown.
    pub changed_ms: u64,
    /// Its revision.
    pub revision: u64,
    /// Whether it encrypts the tunnel between nodes.
    pub encryption: bool,
    /// Host names of the managers, each with the address at which nodes look for it.
    pub managers: Vec<String>,
    /// Host names of the workers.
    pub workers: Vec<String>,
    /// Names of the networks.
    pub networks: Vec<Name>,
    /// Names of the services.
    pub services: Vec<Name>,
    /// Names of the secrets.
    pub secrets: Vec<String>,
    /// Names of the configs.
    pub configs: Vec<String>,
}

/// `GET /v1/cluster/recovery`: the last restore, or recovery from one manager.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RecoveryView {
    /// Its time in ms since 1970; 0: none is recorded.
    pub at_ms: u64,
    /// Whether new tasks and addresses still wait for the surviving nodes.
    pub waits: bool,
    /// Host names of the nodes that have not reported since.
    pub unmet: Vec<String>,
    /// The changes that surviving nodes knew and the restored log lacks, as sentences.
    pub lost: Vec<String>,
}
