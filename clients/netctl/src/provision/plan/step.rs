//! The steps of a host's plan. The planner produces them, the user reads their `Display`, and `apply` executes them.

use std::{collections::BTreeMap, fmt};

use model::NodeId;
use serde::{Serialize, Serializer};

use crate::provision::{cluster::role_word, package::Package};

/// One change to a host. `bin` is the directory of netd's programs there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Installs tar and gzip with this package manager.
    InstallArchiver { package_manager: String },
    /// Installs `package` under `prefix`, or the local host's own files if it is `None`.
    Install {
        package: Option<Package>,
        prefix: String,
        /// The host's program for the dependencies of an .rpm.
        package_manager: Option<String>,
    },
    /// Enables and starts the units of netd and netd-run.
    Start,
    /// Runs `netd-run setup-docker`, which adds netd's runtime to Docker.
    SetUpDocker { bin: String, live_restore: bool },
    /// Enables and starts the units behind netd's Docker socket.
    EnableDockerSocket,
    /// Does what `netctl cluster init` does, through the socket that netctl talks to.
    CreateCluster(NewCluster),
    /// Runs `netctl cluster join` with these additional `flags`.
    Join {
        bin: String,
        manager: bool,
        flags: Vec<String>,
    },
    /// Makes an existing worker a manager.
    Promote(NodeId),
}

/// The arguments of `netctl cluster init`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    pub(crate) advertise_addr: Option<String>,
    pub(crate) listen_addr: Option<String>,
    pub(crate) data_path_addr: Option<String>,
    pub(crate) gossip_port: Option<u16>,
    pub(crate) settings: BTreeMap<String, String>,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::InstallArchiver { package_manager } => write!(f, "install tar and gzip with {package_manager}"),
            Step::Install { package, prefix, .. } => match package {
                Some(package) => write!(f, "install {} in {prefix}", package.path.display()),
                None => write!(f, "install this host's netd in {prefix}"),
            },
            Step::Start => f.write_str("enable and start netd"),
            Step::SetUpDocker { live_restore: true, .. } => f.write_str("set up Docker with live-restore"),
            Step::SetUpDocker { .. } => f.write_str("set up Docker"),
            Step::EnableDockerSocket => f.write_str("enable netd's Docker socket"),
            Step::CreateCluster(_) => f.write_str("create the cluster"),
            Step::Join { manager, flags, .. } => {
                let with = if flags.is_empty() { "" } else { " with " };
                write!(f, "join as a {}{with}{}", role_word(*manager), flags.join(" "))
            }
            Step::Promote(_) => f.write_str("promote to a manager"),
        }
    }
}

impl Serialize for Step {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
