//! Reads the files in which netd-run keeps the results of containers' health checks.

use std::{collections::BTreeMap, fs, os::unix::fs::DirBuilderExt, path::Path, sync::Arc};

use model::api::{ContainerHealth, ContainerHealthStatus, container_health_folder};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use serde_json::Value;

use crate::task_label::TASK_LABEL;

#[derive(Clone)]
pub(crate) struct HealthFiles(Arc<Path>);

impl HealthFiles {
    pub(crate) fn beside(netd_socket: &Path) -> HealthFiles {
        HealthFiles(container_health_folder(netd_socket.parent().unwrap_or(netd_socket)).into())
    }

    /// Takes a container's name and labels as dockerd gives them.
    pub(crate) fn of(&self, name: &Value, labels: &Value) -> Option<ContainerHealth> {
        let name = name.as_str()?.strip_prefix('/').filter(|name| !name.contains('/'))?;
        labels[TASK_LABEL].as_str().and_then(|_| self.read(name))
    }

    fn read(&self, name: &str) -> Option<ContainerHealth> {
        serde_json::from_slice(&fs::read(self.0.join(name)).ok()?).ok()
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.0
    }

    /// Returns when the folder is gone.
    pub(crate) fn watch(&self, changed: impl Fn(&str, ContainerHealthStatus)) -> std::io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
        inotify.add_watch(&*self.0, AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE)?;
        let names = fs::read_dir(&self.0)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut known: BTreeMap<_, _> = names.filter_map(|n| Some((n.clone(), self.read(&n)?.status))).collect();
        loop {
            for event in inotify.read_events()? {
                if event.mask.contains(AddWatchFlags::IN_IGNORED) {
                    return Ok(());
                }
                let name = event.name.unwrap_or_default().to_string_lossy().into_owned();
                match self.read(&name).map(|health| health.status) {
                    Some(status) if known.insert(name.clone(), status) != Some(status) => changed(&name, status),
                    Some(_) => {}
                    None => drop(known.remove(&name)),
                }
            }
        }
    }
}
