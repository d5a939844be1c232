//! Runs the *holder*: a container that mounts the marked volumes which cannot be created again yet, and does nothing.
//!
//! `docker system prune --volumes` removes the stopped containers and then their volumes. Only a running container
//! prevents that, and Docker restarts this one by itself, so it needs no netd-run.

use std::{collections::BTreeSet, path::Path};

use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::{engine::Engine, runtime_trial::import_empty_image};
use crate::docker::DockerError;

/// The label by which Docker 23 and later choose the volumes for a prune without `--all`.
pub(super) const ANONYMOUS_LABEL: &str = "com.docker.volume.anonymous";

/// The name of the holder, and of its image.
pub(crate) const HOLDER: &str = "netd-keep-volumes";

/// The holder's image is empty. It runs the host's `sleep`, from these directories.
const PROGRAM_DIRECTORIES: [&str; 4] = ["/bin", "/lib", "/lib64", "/usr"];
const NOBODY: &str = "65534:65534";

impl Engine {
    /// Makes the holder have exactly the marked volumes that a prune without `--all` would delete.
    pub(super) async fn hold_marked_volumes(&self) -> Result<(), DockerError> {
        let mut wanted = BTreeSet::new();
        for volume in self.list_marked_volumes().await? {
            let is_anonymous = volume.labels.iter().any(|labels| labels.contains_key(ANONYMOUS_LABEL));
            if self.info().await?.prunes_named_volumes() || is_anonymous {
                wanted.insert(volume.name);
            }
        }
        self.state().has_holder = !wanted.is_empty();

        let holder: Value = match self.docker.get(&format!("/containers/{HOLDER}/json")).await {
            Err(e) if e.has_status(404) => Value::Null,
            inspected => inspected?,
        };
        let mounts = holder["Mounts"].as_array().into_iter().flatten();
        let held = BTreeSet::from_iter(mounts.filter_map(|mount| Some(mount["Name"].as_str()?.to_owned())));
        if held != wanted {
            self.remove_holder().await?;
            if !wanted.is_empty() {
                self.create_holder(&wanted).await?;
            }
        }

        let is_running = held == wanted && holder["State"]["Running"] == true;
        if wanted.is_empty() || is_running {
            return Ok(());
        }
        self.docker.post(&format!("/containers/{HOLDER}/start"), &()).await
    }

    async fn create_holder(&self, volumes: &BTreeSet<String>) -> Result<(), DockerError> {
        let directories = PROGRAM_DIRECTORIES.iter().filter(|path| Path::new(path).exists());
        let binds = directories.map(|path| format!("{path}:{path}:ro"));
        let volumes = volumes.iter().map(|name| {
            let target = format!("/volumes/{name}");
            let options = json!({"NoCopy": true});
            json!({"Type": "volume", "Source": name, "Target": target, "ReadOnly": true, "VolumeOptions": options})
        });
        let config = json!({
            "Image": HOLDER,
            "Cmd": ["sleep", i32::MAX.to_string()],
            "User": NOBODY,
            "StopSignal": "SIGKILL",
            "NetworkDisabled": true,
            "HostConfig": {
                "Binds": Vec::from_iter(binds),
                "Mounts": Vec::from_iter(volumes),
                "NetworkMode": "none",
                "RestartPolicy": {"Name": "always"},
                "LogConfig": {"Type": "none"},
                "CapDrop": ["ALL"],
                "SecurityOpt": ["no-new-privileges", "label=disable"],
            },
        });

        import_empty_image(&self.docker, HOLDER).await?;
        let path = format!("/containers/create?name={HOLDER}");
        self.docker.post::<IgnoredAny>(&path, &config).await.map(drop)
    }

    /// Removes the holder. The next sweep starts another one if a volume needs it.
    pub(crate) async fn remove_holder(&self) -> Result<(), DockerError> {
        for path in [format!("/containers/{HOLDER}?force=1"), format!("/images/{HOLDER}")] {
            match self.docker.delete(&path).await {
                Err(e) if e.has_status(404) => {}
                removed => removed?,
            }
        }
        Ok(())
    }
}
