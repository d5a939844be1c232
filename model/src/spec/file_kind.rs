//! The two kinds of files that managers store.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::FileReference;

/// Secrets and configs have separate names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FileKind {
    Secret,
    Config,
}

impl FileKind {
    pub const fn noun(self) -> &'static str {
        match self {
            FileKind::Secret => "secret",
            FileKind::Config => "config",
        }
    }

    /// Most bytes of content, as in Swarm.
    pub const fn max_size(self) -> usize {
        match self {
            FileKind::Secret => 500 * 1024 - 1,
            FileKind::Config => 1000 * 1024 - 1,
        }
    }

    /// The absolute path of a file inside its task.
    pub fn path(self, reference: &FileReference) -> String {
        let target = reference.target.as_ref().unwrap_or(&reference.source);
        match self {
            _ if target.starts_with('/') => target.clone(),
            FileKind::Secret => format!("/run/secrets/{target}"),
            FileKind::Config => format!("/{target}"),
        }
    }
}

impl fmt::Display for FileKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.noun())
    }
}
