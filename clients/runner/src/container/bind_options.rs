//! Implements two options of bind mounts that older Docker engines lack.
//!
//! One creates a missing source. The other decides whether the mounts below a read-only bind (*submounts*) are
//! read-only too. netd-runc, the wrapper around Docker's runtime, applies that choice.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::Path,
};

use anyhow::Context as _;
use model::{api::Assignment, spec::Submounts};
use serde_json::Value;

use super::userns::Remap;

/// The file from which netd-runc reads the choices. An environment variable would not do, because an image
/// could set it.
const SUBMOUNTS_FILE: &str = "submounts";

/// Returns the access to submounts by target, for the binds that specify it.
fn submounts(task: &Assignment) -> BTreeMap<&str, Submounts> {
    let binds = task.run.mounts.iter().zip(&task.details.bind_options);
    binds
        .filter_map(|(mount, options)| Some((mount.target.as_str(), options.submounts?)))
        .collect()
}

/// Creates missing sources, and leaves netd-runc its instructions in the container's `folder`.
pub(super) fn prepare_sources(task: &Assignment, folder: &Path, remap: Option<&Remap>) -> anyhow::Result<()> {
    for (mount, options) in task.run.mounts.iter().zip(&task.details.bind_options) {
        let source = Path::new(&mount.source);
        if options.create_source && source.is_absolute() && !source.exists() {
            let created = DirBuilder::new().recursive(true).mode(0o755).create(source);
            created
                .and_then(|()| remap.map_or(Ok(()), |remap| remap.chown(source, (0, 0))))
                .with_context(|| format!("cannot create {}, the source of a bind", mount.source))?;
        }
    }

    let chosen = submounts(task);
    if !chosen.is_empty() {
        let path = folder.join(SUBMOUNTS_FILE);
        fs::write(&path, serde_json::to_vec(&chosen)?).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Adds the choices for submounts to the `Mounts` of a container's `HostConfig`.
pub(super) fn add_to_mounts(task: &Assignment, mounts: &mut [Value]) {
    let chosen = submounts(task);
    for mount in mounts {
        // dockerd would refuse `ReadOnlyForceRecursive` for netd-runc, whose features it does not know.
        if mount["Target"].as_str().and_then(|target| chosen.get(target)) == Some(&Submounts::Writable) {
            mount["BindOptions"]["ReadOnlyNonRecursive"] = true.into();
        }
    }
}
