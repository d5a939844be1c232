//! Where a node answers DNS queries.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// A file beside netd's socket. It exists while the kernel answers names, and netd touches it each second.
pub const NAMES_REFRESHED_FILE: &str = "names-refreshed";

/// Where this node answers DNS queries.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NamesStatus {
    /// Namespaces in which netd listens.
    pub namespaces: u64,
    /// Those of them in which the kernel answers the cluster's names.
    pub kernel_namespaces: u64,
    /// Entries of the kernel's table.
    pub kernel_names: u64,
    /// Queries that the kernel has answered from its table. Survives a restart of netd.
    pub kernel_answers: u64,
    /// Queries that reached netd since it started.
    pub daemon_queries: u64,
    /// Why the kernel does not answer in every namespace, or else why tasks cannot bind port 53.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Address and port on which netd answers processes of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_listener: Option<SocketAddr>,
}
