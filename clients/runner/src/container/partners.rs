//! A container's *partners*: the containers of other services whose network, PID or IPC namespace it joins, as
//! with Compose's `network_mode: service:NAME`. The supervisor chooses them at each start.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

use model::{Name, spec::JoinedNamespaces};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The partners of one container. They are stored in its task's record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Partners {
    /// The partners' container names, by service.
    pub(crate) containers: BTreeMap<Name, String>,
    /// A partner's network, if it replaces the task's own.
    pub(crate) network: Option<TaskNetwork>,
}

/// A task's network namespace, with its addresses and its resolver's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskNetwork {
    pub(crate) netns: PathBuf,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) resolv_conf: PathBuf,
}

impl Partners {
    /// Sets the PID and IPC namespaces in a `HostConfig`. netd-runc, the runtime's wrapper, joins the network.
    pub(super) fn add_to_host_config(&self, joins: &JoinedNamespaces, config: &mut Value) {
        for (key, service) in [("PidMode", &joins.pid), ("IpcMode", &joins.ipc)] {
            if let Some(name) = service.as_ref().and_then(|service| self.containers.get(service)) {
                config[key] = format!("container:{name}").into();
            }
        }
    }
}
