//! Stores the [`Origin`] of each directory that a task has found empty, so that it outlasts a reboot.
//!
//! Each source has one small file, which the origin of a later directory with that name replaces.

use std::{
    fs::{self, DirBuilder},
    io::ErrorKind,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

use anyhow::Context;
use model::{
    api::{Assignment, DataStore, NodeData},
    directory_origin::Origin,
};
use netd_util::IgnorePoison;

use super::disk;

/// Below the volumes of process tasks, since netd-run has no other directory on the disk. No volume's name starts with a dot.
const DIRECTORY: &str = ".origins";

/// Makes the comparison and the write of [`OriginFile::replace`] one step.
static WRITER: Mutex<()> = Mutex::new(());

/// Adds the writers of each directory in `data` as far as this node knows them. This blocks.
pub(super) fn add_writers(data: &mut NodeData, process_volumes: &Path) {
    for (name, store) in &mut data.volumes {
        OriginFile::of_docker_volume(process_volumes, name).report_writers(store);
    }
    for (source, store) in data.process_volumes.iter_mut().chain(&mut data.paths) {
        OriginFile::of_bind(process_volumes, source).report_writers(store);
    }

    // A task would wait on a volume that has nothing but directories, so it must not pass for a restored backup.
    for store in data.volumes.values_mut().chain(data.process_volumes.values_mut()) {
        let is_unexplained = store.writers.is_none() && store.directory.is_some() && !store.empty && !store.remote;
        if let Some(path) = store.path.as_deref().filter(|_| is_unexplained)
            && disk::has_only_directories(Path::new(path), |_| false)
        {
            store.writers = Some(Vec::new());
        }
    }
}

/// The file for one volume or bind. Its methods block.
#[derive(Debug, Clone)]
pub(super) struct OriginFile {
    directory: PathBuf,
    name: String,
}

impl OriginFile {
    /// Returns the file for a `source` of `task`. `process_volumes` is the directory with the volumes of process tasks.
    pub(super) fn new(process_volumes: &Path, task: &Assignment, source: &str) -> OriginFile {
        // Docker and process tasks may each have a volume of the same name.
        if task.run.image.is_some() && !source.starts_with('/') {
            OriginFile::of_docker_volume(process_volumes, source)
        } else {
            OriginFile::of_bind(process_volumes, source)
        }
    }

    /// Like [`OriginFile::new`], for a path on the host or the volume of a process.
    pub(super) fn of_bind(process_volumes: &Path, source: &str) -> OriginFile {
        OriginFile::of_kind(process_volumes, "host", source.trim_end_matches('/'))
    }

    fn of_docker_volume(process_volumes: &Path, name: &str) -> OriginFile {
        OriginFile::of_kind(process_volumes, "docker", name)
    }

    fn of_kind(process_volumes: &Path, kind: &str, source: &str) -> OriginFile {
        OriginFile {
            directory: process_volumes.join(DIRECTORY),
            name: netd_deployments::derived_id(&[kind, source]),
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join(&self.name)
    }

    pub(super) fn read(&self) -> anyhow::Result<Option<Origin>> {
        let path = self.path();
        let bytes = match fs::read(&path) {
            Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
            bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let origin = serde_json::from_slice(&bytes);
        origin.with_context(|| format!("{} is damaged, and must be removed", path.display()))
    }

    fn report_writers(&self, store: &mut DataStore) {
        // Without its writers, any file counts as a replica's. A task on that source reports the failure, and waits.
        if store.directory.is_some()
            && let Ok(Some(origin)) = self.read()
        {
            store.writers = origin.writers_of(store.directory).map(<[_]>::to_vec);
        }
    }

    /// Stores `next` if the file still has `expected`. Returns `false` if another task has changed it meanwhile.
    pub(super) fn replace(&self, expected: Option<&Origin>, next: Option<&Origin>) -> anyhow::Result<bool> {
        let _writer = WRITER.lock().ignore_poison();
        if self.read()?.as_ref() != expected {
            return Ok(false);
        }

        let path = self.path();
        let write = || match next {
            Some(origin) => {
                DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
                netd_util::atomic_file::write_atomic(&path, &serde_json::to_vec(origin)?, 0o600)
            }
            None => fs::remove_file(&path),
        };
        write().with_context(|| format!("cannot write {}", path.display()))?;
        Ok(true)
    }
}
