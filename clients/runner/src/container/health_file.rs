//! Publishes a container's health for netd-docker-api. Docker does not know it, because netd-run runs the checks.

use std::{fs, io, os::unix::fs::DirBuilderExt};

use model::api::ContainerHealth;

use super::engine::Engine;

impl Engine {
    pub(super) fn read_health(&self, name: &str) -> Option<ContainerHealth> {
        serde_json::from_slice(&fs::read(self.shared.health_folder.join(name)).ok()?).ok()
    }

    /// `None` removes the file.
    pub(crate) fn write_health(&self, name: &str, health: Option<&ContainerHealth>) {
        let folder = &self.shared.health_folder;
        let write = |health| {
            // A check's output may hold secrets.
            fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            let new = folder.join(".new");
            fs::write(&new, serde_json::to_vec(health)?)?;
            fs::rename(new, folder.join(name))
        };
        match health.map_or_else(|| fs::remove_file(folder.join(name)), write) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                let why = format!("cannot write the health of {name} to {}: {e}", folder.display());
                self.set_problem(name, Some(why));
            }
            _ => {}
        }
    }
}
