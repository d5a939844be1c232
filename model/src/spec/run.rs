//! How a task runs, as a container or as a process.
//!
//! The log holds these types as JSON, so fields may come in any order. Never rename one.

use std::{collections::BTreeMap, net::IpAddr};

use serde::{Deserialize, Serialize};

use super::{FileReference, Mount};
use crate::defaults::is_default;

/// How each task runs. Any change replaces the tasks, except that of `registry_secret`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct RunSpec {
    /// Image, such as `nginx:1.27`. With one, tasks are containers of the host's Docker engine.
    #[serde(skip_serializing_if = "is_default")]
    pub image: Option<String>,
    /// Name of the secret that holds the credentials of the image's registry.
    #[serde(skip_serializing_if = "is_default")]
    pub registry_secret: Option<String>,
    /// Replaces the image's entry point. The service's `command` follows it.
    #[serde(skip_serializing_if = "is_default")]
    pub entrypoint: Option<Vec<String>>,
    /// Ignores the image's own health check.
    #[serde(skip_serializing_if = "is_default")]
    pub no_healthcheck: bool,
    /// Labels of the containers.
    #[serde(skip_serializing_if = "is_default")]
    pub container_labels: BTreeMap<String, String>,
    /// `USER` or `USER:GROUP`, by name or number. Default: the image's, else root.
    #[serde(skip_serializing_if = "is_default")]
    pub user: Option<String>,
    /// Supplementary groups, by name or number.
    #[serde(skip_serializing_if = "is_default")]
    pub groups: Vec<String>,
    /// Absolute path of the working directory.
    #[serde(skip_serializing_if = "is_default")]
    pub workdir: Option<String>,
    /// File systems that only the task sees.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// Makes the root file system read-only.
    #[serde(skip_serializing_if = "is_default")]
    pub read_only: bool,
    /// Capabilities to add, such as `CAP_NET_ADMIN`, or `ALL`.
    #[serde(skip_serializing_if = "is_default")]
    pub cap_add: Vec<String>,
    /// Capabilities to remove, or `ALL`.
    #[serde(skip_serializing_if = "is_default")]
    pub cap_drop: Vec<String>,
    /// Keeps setuid programs from gaining privileges.
    #[serde(skip_serializing_if = "is_default")]
    pub no_new_privileges: bool,
    /// Limits of setrlimit(2) by name, such as `nofile`.
    #[serde(skip_serializing_if = "is_default")]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Kernel parameters of the task's own namespaces, such as `net.core.somaxconn`.
    #[serde(skip_serializing_if = "is_default")]
    pub sysctls: BTreeMap<String, String>,
    /// Signal that asks the task to stop, such as `SIGQUIT`. Default: the image's, else `SIGTERM`.
    #[serde(skip_serializing_if = "is_default")]
    pub stop_signal: Option<String>,
    /// Runs the command below an init process that forwards signals and reaps orphans.
    #[serde(skip_serializing_if = "is_default")]
    pub init: bool,
    /// Gives the task a terminal.
    #[serde(skip_serializing_if = "is_default")]
    pub tty: bool,
    /// Further entries of `/etc/hosts`.
    #[serde(skip_serializing_if = "is_default")]
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
    /// Servers for names outside the cluster. Default: the host's.
    #[serde(skip_serializing_if = "is_default")]
    pub dns: Vec<IpAddr>,
    /// Search domains of `/etc/resolv.conf`.
    #[serde(skip_serializing_if = "is_default")]
    pub dns_search: Vec<String>,
    /// Options of `/etc/resolv.conf`, such as `ndots:2`.
    #[serde(skip_serializing_if = "is_default")]
    pub dns_options: Vec<String>,
    /// Secrets that the task gets as files. Relative targets are below `/run/secrets`.
    #[serde(skip_serializing_if = "is_default")]
    pub secrets: Vec<FileReference>,
    /// Configs that the task gets as files. Relative targets are below `/`.
    #[serde(skip_serializing_if = "is_default")]
    pub configs: Vec<FileReference>,
    /// Docker's logging driver for the containers. Default: the engine's.
    #[serde(skip_serializing_if = "is_default")]
    pub log_driver: Option<String>,
    /// Options of that driver.
    #[serde(skip_serializing_if = "is_default")]
    pub log_options: BTreeMap<String, String>,
    /// Keeps the standard input of the containers open.
    #[serde(skip_serializing_if = "is_default")]
    pub open_stdin: bool,
    /// Makes the kernel prefer or spare the containers when memory runs out, -1000 to 1000.
    #[serde(skip_serializing_if = "is_default")]
    pub oom_score_adj: i32,
    /// Docker's security options for the containers: `seccomp=`, `apparmor=` or `label=`, and a value.
    #[serde(skip_serializing_if = "is_default")]
    pub security_options: Vec<String>,
    /// Runs the containers in their host's network namespace. The service cannot publish ports.
    #[serde(skip_serializing_if = "is_default")]
    pub host_network: bool,
}

impl RunSpec {
    /// Compares all but the registry's credentials, which a running task no longer needs.
    pub fn runs_like(&self, other: &RunSpec) -> bool {
        *self
            == RunSpec {
                registry_secret: self.registry_secret.clone(),
                ..other.clone()
            }
    }
}

/// A limit of setrlimit(2). -1 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Ulimit {
    /// The limit in effect.
    pub soft: i64,
    /// The most that the task may raise it to.
    pub hard: i64,
}
