//! One change to a host.

use std::fmt;

use model::NodeId;
use serde::{Serialize, Serializer};

use crate::{cluster::role_word, package::Package};

/// `bin` is the folder of the host's programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Without a package, installs this host's own files.
    Install {
        package: Option<Package>,
        prefix: String,
    },
    Start,
    SetUpDocker {
        bin: String,
    },
    Join {
        bin: String,
        manager: bool,
        flags: Vec<String>,
    },
    Promote(NodeId),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Install { package, prefix } => match package {
                Some(package) => write!(f, "install {} in {prefix}", package.path.display()),
                None => write!(f, "install this host's netd in {prefix}"),
            },
            Step::Start => f.write_str("enable and start netd"),
            Step::SetUpDocker { .. } => f.write_str("set up Docker"),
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
