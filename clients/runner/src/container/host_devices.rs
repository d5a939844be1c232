//! Lists the host's device nodes and CDI devices, and notices when they change.
//!
//! The lists are part of the engine's description, by which the leader places tasks that need a device. CDI is
//! the Container Device Interface, whose JSON or YAML files define names such as `nvidia.com/gpu=0`.

use std::{
    fs,
    os::{fd::OwnedFd, unix::fs::FileTypeExt},
    path::Path,
    time::Duration,
};

use model::api::{DeviceList, EngineDescription};
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use serde_json::Value;
use tokio::{io::unix::AsyncFd, time::sleep};

/// These hold no devices of the host.
const SKIPPED: [&str; 6] = [
    "/dev/shm",
    "/dev/mqueue",
    "/dev/hugepages",
    "/dev/stdin",
    "/dev/stdout",
    "/dev/stderr",
];
/// Directories whose contents are not reported. They are large or change often, and each change would be a
/// write to the cluster's log.
const UNLISTED: [&str; 5] = [
    "/dev/pts",
    "/dev/char",
    "/dev/block",
    "/dev/cpu",
    "/dev/disk/by-diskseq",
];
/// Time for udev to add a new device's links.
const UDEV_SETTLE_TIME: Duration = Duration::from_millis(500);

/// Watches the folders that were read. Without inotify, the next description finds the change.
pub(super) struct DeviceWatch(Option<Inotify>);

/// Adds the host's devices to `engine`. It blocks.
pub(super) fn add_to_description(engine: &mut EngineDescription, cdi_folders: &[String]) -> DeviceWatch {
    let watch = DeviceWatch(Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK).ok());
    add_device_nodes(&mut engine.devices, "/dev", &watch);
    engine.devices.shrink_to(EngineDescription::MAX_BYTES / 4);

    for folder in cdi_folders {
        watch.add(folder, AddWatchFlags::IN_CLOSE_WRITE);
    }
    engine.cdi_devices.extend(cdi_devices(cdi_folders));
    watch
}

impl DeviceWatch {
    fn add(&self, folder: &str, extra_events: AddWatchFlags) {
        let events = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE | extra_events;
        if let Some(inotify) = &self.0 {
            // A folder of CDI need not exist.
            let _ = inotify.add_watch(folder, events);
        }
    }

    /// Waits for a change in a watched directory. Without inotify it never returns.
    #[allow(
        deprecated,
        reason = "its replacement is unsafe, and OwnedFd keeps the descriptor open"
    )]
    pub(super) async fn changed(self) {
        match self.0.and_then(|inotify| AsyncFd::new(OwnedFd::from(inotify)).ok()) {
            Some(events) if events.readable().await.is_ok() => sleep(UDEV_SETTLE_TIME).await,
            _ => std::future::pending().await,
        }
    }
}

/// Lists a directory, skipping whatever cannot be read.
pub(super) fn list_directory(folder: &str) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Adds the device nodes below `folder` to `list`, and the directories to `watch`.
fn add_device_nodes(list: &mut DeviceList, folder: &str, watch: &DeviceWatch) {
    watch.add(folder, AddWatchFlags::empty());
    let is_device = |file: fs::Metadata| file.file_type().is_char_device() || file.file_type().is_block_device();
    let mut names = Vec::new();
    for entry in list_directory(folder) {
        let name = entry.file_name().to_string_lossy().into_owned();
        match format!("{folder}/{name}").as_str() {
            path if SKIPPED.contains(&path) => {}
            path if UNLISTED.contains(&path) => list.leave_unlisted(path),
            path if entry.file_type().is_ok_and(|kind| kind.is_dir()) => add_device_nodes(list, path, watch),
            path if fs::metadata(path).is_ok_and(is_device) => names.push(name),
            _ => {}
        }
    }
    list.insert(folder, &names);
}

pub(super) fn cdi_devices(folders: &[String]) -> impl Iterator<Item = String> {
    let files = folders.iter().flat_map(|folder| list_directory(folder));
    files.filter_map(|file| read_cdi(&file.path())).flatten()
}

/// Returns the devices of one CDI file. Engines before 28.2 use these files, but do not list their devices.
fn read_cdi(file: &Path) -> Option<Vec<String>> {
    let extension = file.extension()?;
    if extension != "json" && extension != "yaml" {
        return None;
    }
    cdi_names(&fs::read(file).ok()?)
}

/// Parses a CDI file into names of the form `KIND=NAME`. Returns `None` if it is malformed.
pub(super) fn cdi_names(bytes: &[u8]) -> Option<Vec<String>> {
    // Try JSON first: it may contain tabs, which YAML forbids.
    let json = model::text::decode(bytes).ok()?.parse::<Value>();
    let spec = json.or_else(|_| netd_compose::parse_yaml(bytes)).ok()?;
    let kind = spec["kind"].as_str()?;
    let names = spec["devices"]
        .as_array()?
        .iter()
        .filter_map(|device| match &device["name"] {
            Value::String(name) => Some(format!("{kind}={name}")),
            Value::Number(index) => Some(format!("{kind}={index}")),
            _ => None,
        });
    Some(names.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cdi_files_in_yaml_and_json() {
        for text in [
            "---\r\nkind: a.io/gpu\r\ndevices:\r\n- name: 0\r\n- name: all\r\n",
            "\u{feff}{\n\t\"kind\":\t\"a.io/gpu\",\n\t\"devices\": [{\"name\": \"0\"}, {\"name\": \"all\"}]}",
        ] {
            assert_eq!(cdi_names(text.as_bytes()).unwrap(), ["a.io/gpu=0", "a.io/gpu=all"]);
        }
        assert_eq!(cdi_names("- ".repeat(100_000).as_bytes()), None);
    }
}
