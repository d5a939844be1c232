//! Marks a volume that netd keeps, although Docker would remove it in a prune or with its container.

use std::{collections::BTreeSet, fs::File, path::Path};

use anyhow::Context;
use model::task_data::is_random_name;
use serde_json::Value;

/// The mark: an empty file beside the volume's `_data`. It survives a reboot, and Docker removes it with the volume.
const MARK: &str = "netd-keep";

/// Makes the volume with this mount point outlive its containers.
pub(crate) fn mark_volume(mountpoint: &Path) -> anyhow::Result<()> {
    let mark = mountpoint.with_file_name(MARK);
    if mark.exists() {
        return Ok(());
    }
    File::create(&mark).with_context(|| format!("cannot create {}", mark.display()))?;
    sync_parents(&mark)
}

/// If the mark cannot be read, the volume may have it.
pub(super) fn has_mark(mountpoint: &Path) -> bool {
    mountpoint.with_file_name(MARK).try_exists().unwrap_or(true)
}

/// Syncs the directory of the volume that contains `path`, and the directory of all volumes.
pub(super) fn sync_parents(path: &Path) -> anyhow::Result<()> {
    for directory in path.ancestors().skip(1).take(2) {
        let synced = File::open(directory).and_then(|directory| directory.sync_all());
        synced.with_context(|| format!("cannot sync {}", directory.display()))?;
    }
    Ok(())
}

/// Which of a container's unnamed volumes are removed with it.
pub(super) enum VolumeRemoval {
    /// Docker removes them all by itself.
    All,
    /// These are removed one by one, and the others stay.
    Only(Vec<String>),
    KeepAll,
}

/// Chooses the unnamed volumes to remove with a container: those without the mark.
///
/// `inspected` is Docker's description of the container.
pub(super) fn plan_removal(inspected: &Value) -> VolumeRemoval {
    let mounted_by_name = inspected["HostConfig"]["Mounts"].as_array().into_iter().flatten();
    let mounted_by_name = BTreeSet::from_iter(mounted_by_name.filter_map(|mount| mount["Source"].as_str()));

    let mut has_marked = false;
    let mut unmarked = Vec::new();
    for mount in inspected["Mounts"].as_array().into_iter().flatten() {
        let Some(name) = mount["Name"]
            .as_str()
            .filter(|name| is_random_name(name) && !mounted_by_name.contains(name))
        else {
            continue;
        };
        let source = mount["Source"].as_str().filter(|source| !source.is_empty());
        if source.is_some_and(|source| has_mark(Path::new(source))) {
            has_marked = true;
        } else {
            unmarked.push(name.to_owned());
        }
    }
    if has_marked {
        VolumeRemoval::Only(unmarked)
    } else {
        VolumeRemoval::All
    }
}
