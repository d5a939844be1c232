//! Requests and answers about secrets and configs. Both are files that the managers store and tasks read.

use crate::defaults::is_default;
use current::api::{Payload, TaskFile};
use serde::{Deserialize, Serialize};

/// `GET /v1/tasks/ID/files`: the secrets and configs of a task on this node. Keep them off the disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskFiles {
    /// The secrets, then the configs.
    pub files: Vec<TaskFile>,
    /// The content of `run.registry_secret`, for the runner alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub registry_auth: Option<Payload>,
}
