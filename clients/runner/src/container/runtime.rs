//! The engine's properties, and the name under which it finds netd-runc.
//!
//! netd-runc is the wrapper around the OCI runtime that puts a container into its task's network namespace.
//! Docker reaches it either as a runtime in daemon.json, or as a shim that containerd finds in its PATH.

use std::{collections::BTreeMap, sync::Arc};

use serde::Deserialize;
use serde_json::Value;
use tokio::sync::OnceCell;

pub(super) use crate::docker::SHIM_PROGRAM;

/// netd-runc's key among the `runtimes` of daemon.json.
pub(super) const RUNTIME: &str = "netd";
/// containerd looks for this runtime in its PATH, as [`SHIM_PROGRAM`].
pub(super) const SHIM: &str = "io.containerd.netd.v2";
pub(super) const NO_WRAPPER: &str = "Docker lacks netd's runtime on this node; try: netd-run setup-docker";

/// The answer to `GET /info`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct EngineInfo {
    pub(super) server_version: String,
    runtimes: BTreeMap<String, Runtime>,
    default_runtime: String,
    security_options: Option<Vec<String>>,
    pub(super) logging_driver: String,
    pub(super) live_restore_enabled: bool,
    #[serde(rename = "CDISpecDirs")]
    pub(super) cdi_folders: Option<Vec<String>>,
    /// Its `Address` and `Namespaces`, from engine 27 on.
    pub(super) containerd: Value,
    #[serde(rename = "NCPU")]
    cpus: u64,
    /// The engine's `log-opts` for json-file, once they are known.
    #[serde(skip)]
    pub(super) json_file_options: Arc<OnceCell<Value>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Runtime {
    /// Empty for a shim of containerd.
    path: String,
    runtime_args: Option<Vec<String>>,
}

impl EngineInfo {
    /// Whether Docker accepts a shim that daemon.json does not list.
    pub(super) fn finds_shims(&self) -> bool {
        self.major_version() >= 23
    }

    /// Whether `docker volume prune` deletes named volumes without `--all`.
    pub(super) fn prunes_named_volumes(&self) -> bool {
        self.major_version() < 23
    }

    /// The first number of its release; 0 if unknown.
    pub(super) fn major_version(&self) -> u32 {
        let major = self.server_version.split('.').next().unwrap_or_default();
        major.parse().unwrap_or(0)
    }

    /// Caps a limit, in thousandths of a CPU, at the host's CPUs. Docker refuses a higher one, which could never be
    /// reached anyway.
    pub(super) fn cpu_limit_milli(&self, wanted: u64) -> u64 {
        match self.cpus {
            0 => wanted,
            cpus => wanted.min(cpus * 1000),
        }
    }

    /// Whether daemon.json lists netd-runc.
    pub(super) fn lists_runtime(&self) -> bool {
        self.runtimes.contains_key(RUNTIME)
    }

    pub(super) fn remaps_users(&self) -> bool {
        self.security_options
            .iter()
            .flatten()
            .any(|option| option == "name=userns")
    }

    pub(super) fn has_selinux(&self) -> bool {
        self.security_options
            .iter()
            .flatten()
            .any(|option| option == "name=selinux")
    }

    /// Returns the command that netd-runc must execute for the runtime `name`, or else for `default-runtime`.
    ///
    /// It is empty for plain runc. Returns `None` for an unknown runtime or a shim of containerd.
    pub(super) fn command_of(&self, name: Option<&str>) -> Option<Vec<&str>> {
        let name = name.unwrap_or(&self.default_runtime);
        if ["", "runc", "io.containerd.runc.v2", RUNTIME, SHIM].contains(&name) {
            return Some(Vec::new());
        }

        let runtime = self.runtimes.get(name).filter(|runtime| !runtime.path.is_empty())?;
        let words = [&runtime.path].into_iter().chain(runtime.runtime_args.iter().flatten());
        Some(words.map(String::as_str).collect())
    }

    /// The values that `--runtime` may have.
    pub(super) fn task_runtimes(&self) -> impl Iterator<Item = &String> {
        self.runtimes
            .keys()
            .filter(|name| *name != RUNTIME && self.command_of(Some(name)).is_some())
    }

    /// The runtime to ask for, or the reason why this engine cannot run tasks.
    pub(super) fn wrapper_runtime(&self) -> Result<&'static str, &'static str> {
        let mut options = self.security_options.iter().flatten();
        if options.any(|option| option == "name=rootless") {
            Err("Docker runs rootless on this node, so containers cannot join netd's networks")
        } else if self.command_of(None).is_none() {
            Err(
                "Docker's default-runtime is a shim of containerd, under which tasks cannot run; hint: give it a path in daemon.json",
            )
        } else if self.lists_runtime() {
            Ok(RUNTIME)
        } else if self.finds_shims() {
            Ok(SHIM)
        } else {
            Err(NO_WRAPPER)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runtime_follows_the_engine() {
        for (info, runtime) in [
            (r#"{"ServerVersion":"20.10.24+dfsg1"}"#, None),
            (r#"{"ServerVersion":"20.10.24","Runtimes":{"netd":{}}}"#, Some(RUNTIME)),
            (r#"{"ServerVersion":"28.5.2","SecurityOptions":null}"#, Some(SHIM)),
            (r#"{"ServerVersion":"28.5.2","Runtimes":{"netd":{}}}"#, Some(RUNTIME)),
            (
                r#"{"ServerVersion":"28.5.2","SecurityOptions":["name=userns"]}"#,
                Some(SHIM),
            ),
            (
                r#"{"ServerVersion":"28.5.2","SecurityOptions":["name=rootless"]}"#,
                None,
            ),
            (
                r#"{"ServerVersion":"28.5.2","DefaultRuntime":"kata","Runtimes":{"kata":{}}}"#,
                None,
            ),
        ] {
            assert_eq!(
                serde_json::from_str::<EngineInfo>(info).unwrap().wrapper_runtime().ok(),
                runtime,
                "{info}"
            );
        }
    }
}
