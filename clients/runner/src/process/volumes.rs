//! Manages the volumes of process tasks, which have no image and do not use Docker.
//!
//! A named volume is the directory `ROOT/NAME`. An anonymous one is `ROOT/.tasks/TASK/INDEX`, after the index of
//! its mount, and is removed when the task ends.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, chown},
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use kernel::isolation::Credentials;
use model::{EndpointId, problem::Problem};
use netd_util::clock::unix_nanos;

/// The directory of the anonymous volumes. It cannot collide, since no volume's name starts with a dot.
const ANONYMOUS: &str = ".tasks";

/// The directory of a task's mount number `index` while it has no name. `root` holds all volumes.
pub(crate) fn anonymous_volume(root: &Path, task: &EndpointId, index: usize) -> PathBuf {
    root.join(format!("{ANONYMOUS}/{task}/{index}"))
}

/// The volumes below a root directory.
#[derive(Debug, Clone)]
pub(super) struct Volumes(pub(super) PathBuf);

impl Volumes {
    /// Returns a volume's directory, and creates it for `owner` if necessary. An empty `name` means anonymous.
    pub(super) fn ensure(
        &self,
        name: &str,
        task: &EndpointId,
        index: usize,
        owner: Option<&Credentials>,
    ) -> anyhow::Result<PathBuf> {
        // A template may have put anything into the name.
        ensure!(
            !name.contains('/') && !name.starts_with('.'),
            "{name:?} is not the name of a volume"
        );

        let folder = match name {
            "" => anonymous_volume(&self.0, task, index),
            _ => self.0.join(name),
        };

        let create = || {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
            fs::create_dir_all(&folder)?;
            chown(
                &folder,
                owner.map(|owner| owner.uid.as_raw()),
                owner.map(|owner| owner.gid.as_raw()),
            )
        };
        // An empty volume counts as new, as with Docker. That also completes an interrupted creation.
        if !fs::read_dir(&folder).is_ok_and(|mut entries| entries.next().is_some()) {
            create().map_err(|e| {
                Problem::new(
                    format!("cannot create {}: {e}", folder.display()),
                    "use another --volume-dir",
                )
            })?;
        }
        Ok(folder)
    }

    /// Turns an anonymous volume into the volume `name`. Returns whether that exists afterwards.
    pub(super) fn give_name(&self, task: &EndpointId, index: usize, name: &str) -> anyhow::Result<bool> {
        let anonymous = anonymous_volume(&self.0, task, index);
        let named = self.0.join(name);
        if anonymous.try_exists()? {
            // This cannot destroy an earlier service's volume: rename(2) replaces no directory that has files.
            fs::rename(&anonymous, &named).with_context(|| format!("cannot rename it to {}", named.display()))?;
            fs::File::open(&self.0)?.sync_all()?;
        }
        Ok(named.try_exists()?)
    }

    /// The tasks that have anonymous volumes, and the remains of interrupted removals.
    pub(super) fn owners(&self) -> impl Iterator<Item = String> {
        let entries = fs::read_dir(self.0.join(ANONYMOUS)).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok())
    }

    /// Removes a task's anonymous volumes. Their names are free at once; deleting the files may take long.
    pub(super) fn remove(&self, task: &str) -> io::Result<()> {
        let folder = self.0.join(ANONYMOUS).join(task);
        if !folder.exists() {
            return Ok(());
        }

        let trash = folder.with_file_name(format!(".{}", unix_nanos()));
        fs::rename(folder, &trash)?;
        netd_support::sync::spawn_blocking(move || {
            if let Err(e) = fs::remove_dir_all(&trash) {
                tracing::warn!("cannot remove {}; the next netd-run tries again: {e}", trash.display());
            }
        });
        Ok(())
    }
}
