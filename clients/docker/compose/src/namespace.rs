//! The names and labels that tie objects to a stack.
//!
//! A stack is no object of its own. As in Docker, it is a *namespace*: a prefix of its objects' names, and a
//! label on each of them.

use serde_json::Value;

use crate::error::{Result, refuse};
use crate::tree::text_or;

/// Holds the stack's name, on each of its objects.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";
pub use model::IMAGE_LABEL;
/// Holds the name of a container's Compose project.
pub const PROJECT_LABEL: &str = "com.docker.compose.project";
/// Holds the key of a container's service in that project.
pub const SERVICE_LABEL: &str = "com.docker.compose.service";
/// Lets a task run until it has passed its health check once.
pub(crate) const SLOW_START_LABEL: &str = "netd.slow-start";
/// With the target of a tmpfs appended, holds its `UID:GID`.
pub(crate) const TMPFS_OWNER_LABEL: &str = "netd.tmpfs-owner.";

/// A loaded stack file, and the name under which it is deployed.
#[derive(Clone, Copy)]
pub(crate) struct Namespace<'a> {
    pub(crate) stack: &'a str,
    pub(crate) document: &'a Value,
}

impl<'a> Namespace<'a> {
    /// Returns an object's name in the cluster: its explicit `name`, or `STACK_KEY`.
    pub(crate) fn name(self, key: &str, definition: &Value) -> String {
        text_or(&definition["name"], &format!("{}_{key}", self.stack)).to_owned()
    }

    /// Returns an object's own labels plus [`STACK_LABEL`].
    pub(crate) fn labels(self, definition: &Value) -> Value {
        let mut labels = definition["labels"].clone();
        labels[STACK_LABEL] = self.stack.into();
        labels
    }

    /// Looks up a network, volume, secret or config, and returns its name in the cluster and its definition. Only
    /// the network `default` may be undefined.
    pub(crate) fn find(self, kind: &str, key: &str) -> Result<(String, &'a Value)> {
        let definition = &self.document[format!("{kind}s")][key];
        if definition.is_null() && (kind, key) != ("network", "default") {
            refuse!("undefined {kind} {key:?}");
        }
        Ok((self.name(key, definition), definition))
    }
}

/// Whether each engine has a network of this name by itself.
pub(crate) fn is_predefined(network: &str) -> bool {
    matches!(network, "host" | "bridge" | "none" | "default") || network.starts_with("container:")
}

/// Returns the name of a Compose service in the cluster, which must be one DNS label.
///
/// Compose allows dots and any length in a key. So dots become hyphens, and a name of more than 63 bytes is
/// cut and ends with a checksum.
pub(crate) fn service_name(stack: &str, key: &str) -> String {
    let name = format!("{stack}_{}", key.replace('.', "-"));
    match name.len() {
        ..=63 => name,
        _ => format!("{name:.54}-{:08x}", crc32c::crc32c(name.as_bytes())),
    }
}
