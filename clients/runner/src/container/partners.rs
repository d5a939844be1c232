//! The containers of other services whose namespaces a container joins.

use std::{collections::BTreeMap, net::IpAddr, path::PathBuf};

use model::{Name, spec::JoinedNamespaces};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Partners {
    /// Their names, by service.
    pub(crate) containers: BTreeMap<Name, String>,
    /// Replaces the task's own network.
    pub(crate) network: Option<TaskNetwork>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskNetwork {
    pub(crate) netns: PathBuf,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) resolv_conf: PathBuf,
}

impl Partners {
    /// Completes a `HostConfig`. The network is netd-runc's job.
    pub(super) fn tell_docker(&self, joins: &JoinedNamespaces, config: &mut Value) {
        for (key, service) in [("PidMode", &joins.pid), ("IpcMode", &joins.ipc)] {
            if let Some(name) = service.as_ref().and_then(|service| self.containers.get(service)) {
                config[key] = format!("container:{name}").into();
            }
        }
    }
}
