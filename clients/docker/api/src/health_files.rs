//! Reads the results of the health checks of tasks' containers.
//!
//! netd-run performs these checks instead of dockerd, and keeps the results in one JSON file for each container.

use std::{collections::BTreeMap, fs, os::unix::fs::DirBuilderExt, path::Path, sync::Arc};

use model::api::{ContainerHealth, ContainerHealthStatus, container_health_folder};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use serde_json::Value;

use crate::task_label::TASK_LABEL;

/// The directory of the files, which are named like their containers.
#[derive(Clone)]
pub(crate) struct HealthFiles(Arc<Path>);

impl HealthFiles {
    pub(crate) fn beside(netd_socket: &Path) -> HealthFiles {
        HealthFiles(container_health_folder(netd_socket.parent().unwrap_or(netd_socket)).into())
    }

    /// Returns the health of a task's container, given its name and labels from dockerd. `None` if it has no check.
    pub(crate) fn for_container(&self, name: &Value, labels: &Value) -> Option<ContainerHealth> {
        let name = name.as_str()?.strip_prefix('/').filter(|name| !name.contains('/'))?;
        if !labels[TASK_LABEL].is_string() {
            return None;
        }
        self.read(name)
    }

    fn read(&self, name: &str) -> Option<ContainerHealth> {
        serde_json::from_slice(&fs::read(self.0.join(name)).ok()?).ok()
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.0
    }

    /// Blocks, and calls `on_change` whenever a container's status changes. Returns when the directory is removed.
    pub(crate) fn watch(&self, on_change: impl Fn(&str, ContainerHealthStatus)) -> std::io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
        inotify.add_watch(&*self.0, AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE)?;

        let names = fs::read_dir(&self.0)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut statuses: BTreeMap<_, _> = names
            .filter_map(|name| Some((name.clone(), self.read(&name)?.status)))
            .collect();

        loop {
            for event in inotify.read_events()? {
                if event.mask.contains(AddWatchFlags::IN_IGNORED) {
                    return Ok(());
                }

                let name = event.name.unwrap_or_default().to_string_lossy().into_owned();
                let Some(health) = self.read(&name) else {
                    statuses.remove(&name);
                    continue;
                };
                let previous = statuses.insert(name.clone(), health.status);
                if previous != Some(health.status) {
                    on_change(&name, health.status);
                }
            }
        }
    }
}
