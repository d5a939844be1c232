//! Namespaces that a container shares with another service's.

use serde::{Deserialize, Serialize};

use crate::ids::Name;

/// For each kind of namespace, the service whose task on the same node provides it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct JoinedNamespaces {
    /// The container has that task's addresses, ports and routes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<Name>,
    /// It sees that task's processes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pid: Option<Name>,
    /// It has that task's shared memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ipc: Option<Name>,
}

impl JoinedNamespaces {
    pub fn services(&self) -> impl Iterator<Item = &Name> {
        [&self.network, &self.pid, &self.ipc].into_iter().flatten()
    }
}
