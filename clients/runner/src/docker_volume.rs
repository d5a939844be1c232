//! A volume as Docker describes it.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::docker::{Docker, DockerError};

/// The local driver's option for "no quota". Docker's prunes skip every volume that has an option (`Prune` in moby's
/// `volume/service/service.go`).
pub(crate) const KEEP_OPTION: (&str, &str) = ("size", "0");

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeList {
    volumes: Option<Vec<DockerVolume>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DockerVolume {
    pub(crate) name: String,
    pub(crate) driver: String,
    #[serde(default)]
    pub(crate) mountpoint: PathBuf,
    /// `global` if the driver offers the same files on all hosts.
    #[serde(default)]
    scope: String,
    options: Option<BTreeMap<String, String>>,
    pub(crate) labels: Option<BTreeMap<String, String>>,
}

impl DockerVolume {
    /// Lists Docker's volumes. `query` is empty, or begins with `?`.
    pub(crate) async fn list(docker: &Docker, query: &str) -> Result<Vec<DockerVolume>, DockerError> {
        let list: VolumeList = docker.get(&format!("/volumes{query}")).await?;
        Ok(list.volumes.unwrap_or_default())
    }

    /// Describes the volume that Docker would create for `mount`, if that is only a name for a directory or a device.
    pub(crate) fn for_device(mount: &model::spec::Mount) -> Option<DockerVolume> {
        mount.driver_options.contains_key("device").then(|| DockerVolume {
            name: mount.source.clone(),
            driver: mount.driver.clone().unwrap_or_else(|| "local".to_owned()),
            mountpoint: PathBuf::new(),
            scope: String::new(),
            options: Some(mount.driver_options.clone()),
            labels: None,
        })
    }

    fn option(&self, key: &str) -> &str {
        self.options
            .as_ref()
            .and_then(|options| options.get(key))
            .map_or("", String::as_str)
    }

    /// Whether it is an ordinary folder among Docker's data.
    pub(crate) fn is_plain(&self) -> bool {
        let mut options = self.options.iter().flatten();
        self.driver == "local" && options.all(|(key, value)| (key.as_str(), value.as_str()) == KEEP_OPTION)
    }

    /// Whether a prune can delete it while no container has it. Docker deletes no directory that is a link to elsewhere.
    pub(crate) fn is_prunable(&self) -> bool {
        self.driver == "local" && self.options.as_ref().is_none_or(BTreeMap::is_empty) && !self.mountpoint.is_symlink()
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.scope == "global" || model::storage::is_shared_file_system(self.option("type"))
    }

    pub(crate) fn is_in_memory(&self) -> bool {
        self.option("type") == "tmpfs"
    }

    /// Returns the host's directory with the volume's files, or `None` for a plug-in, a server or a mounted device.
    ///
    /// Docker mounts a `device` only while a container runs, so the mount point says nothing about its files.
    pub(crate) fn folder(&self) -> Option<&Path> {
        let is_bind = self.option("o").split(',').any(|flag| matches!(flag, "bind" | "rbind"));
        match self.option("device") {
            _ if self.driver != "local" || self.is_remote() => None,
            "" => Some(&self.mountpoint),
            device => is_bind.then(|| Path::new(device)),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_plug_in_shares_its_volumes_only_if_their_scope_says_so() {
        for (driver, scope, file_system, is_remote) in [
            ("local", "local", "", false),
            ("local", "local", "nfs", true),
            ("lvm", "local", "", false),
            ("rexray/ebs", "global", "", true),
        ] {
            let described = json!({"Name": "data", "Driver": driver, "Scope": scope, "Options": {"type": file_system}});
            let volume: DockerVolume = serde_json::from_value(described).unwrap();
            assert_eq!(volume.is_remote(), is_remote, "{driver}, {file_system}");
        }
    }
}
