//! Publishes a container's health for netd-docker-api. Docker does not know it, because netd-run runs the checks.

use std::{fs, io, os::unix::fs::DirBuilderExt, path::Path};

use model::api::ContainerHealth;

use super::engine::Engine;

impl Engine {
    /// Returns the published health of the container `name`, or `None` if it has no readable file.
    pub(super) fn read_health(&self, name: &str) -> Option<ContainerHealth> {
        serde_json::from_slice(&fs::read(self.shared.health_folder.join(name)).ok()?).ok()
    }

    /// Publishes the health of the container `name`, or withdraws it with `None`. A failure becomes the
    /// container's reported problem.
    pub(crate) fn write_health(&self, name: &str, health: Option<&ContainerHealth>) {
        let folder = &self.shared.health_folder;
        let result = match health {
            Some(health) => write_atomically(folder, name, health),
            None => fs::remove_file(folder.join(name)),
        };

        if let Err(e) = result
            && e.kind() != io::ErrorKind::NotFound
        {
            let problem = format!("cannot write the health of {name} to {}: {e}", folder.display());
            self.set_problem(name, Some(problem.into()));
        }
    }
}

fn write_atomically(folder: &Path, name: &str, health: &ContainerHealth) -> io::Result<()> {
    // A check's output may hold secrets.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let temporary = folder.join(".new");
    fs::write(&temporary, serde_json::to_vec(health)?)?;
    fs::rename(temporary, folder.join(name))
}
