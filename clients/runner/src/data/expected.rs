//! Examines the files of a task, so that [`data_rules::check_files`] can decide on its start, and records the origin of
//! the empty directories on which it starts.
//!
//! Unlike [`super::find`], this touches only the task's own sources. So a hung file system holds up no other task, and
//! a process does not depend on Docker.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, anyhow};
use model::{
    api::{Assignment, DataStore},
    data_rules::{self, Directory, FilesWait, NodeSources},
    data_sharing::{source_of, written_mounts},
    databases::DatabaseImage,
    directory_origin::{Origin, has_written, mounts_to_record},
    replica_files::{Expectation, ExpectedFiles},
    spec::Mount,
};
use tokio::{sync::Semaphore, time::timeout};

use super::{disk, engine, examine_docker_volume, network_file_systems, origins::OriginFile};
use crate::{
    container::Engine,
    docker::escape,
    docker_volume::DockerVolume,
    task::FilesObstacle,
    unnamed_volumes::{TARGET_LABEL, named_mounts},
};

/// Time limit of a whole check.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Bounds the threads that hung file systems can hold.
static THREADS: Semaphore = Semaphore::const_new(64);

/// The volumes and binds of one task on this node.
pub(crate) struct TaskFiles<'a> {
    pub(crate) engine: &'a Engine,
    /// The directory with the volumes of tasks without an image.
    pub(crate) process_volumes: &'a Path,
    pub(crate) task: &'a Assignment,
}

impl TaskFiles<'_> {
    /// Returns why the task must wait for its files. It also waits while they cannot be examined.
    pub(crate) async fn check(&self) -> Result<(), FilesObstacle> {
        let (mounts, found) = with_timeout(self.examine_sources()).await.map_err(|e| FilesObstacle {
            why: format!("waits, since netd-run cannot examine its files: {e:#}; try: netctl doctor"),
            is_due_to_mounts: false,
        })?;
        Ok(data_rules::check_files(
            &self.task.details.expected_files,
            &mounts,
            &found,
        )?)
    }

    /// Returns all files for which the task would wait.
    pub(crate) async fn list_waits(&self) -> anyhow::Result<Vec<FilesWait>> {
        let (mounts, found) = with_timeout(self.examine_sources()).await?;
        let expected = self.task.details.expected_files.iter();
        Ok(expected
            .filter_map(|files| data_rules::find_wait(files, &mounts, &found))
            .collect())
    }

    /// Adds the task to the origins of its directories. The error says why it cannot start yet.
    pub(crate) async fn record_origins(&self) -> anyhow::Result<()> {
        for mount in mounts_to_record(self.task) {
            with_timeout(self.record_origin(mount)).await.map_err(|e| {
                let source = &mount.source;
                anyhow!("waits, since netd-run cannot record its start on {source}: {e:#}; try: netctl doctor")
            })?;
        }
        Ok(())
    }

    /// Gives the origins of the directories that the task's start has created their ids.
    ///
    /// A failure does no harm to the task: an origin without an id can only make a later update wait, and the next
    /// start completes it.
    pub(crate) async fn complete_origins(&self) {
        if let Err(why) = self.record_origins().await {
            tracing::debug!(task = %self.task.id, %why, "its origins are not complete");
        }
    }

    async fn record_origin(&self, mount: &Mount) -> anyhow::Result<()> {
        // Shared storage has no origin. Its server may hang, so this asks only the table of mounts.
        if mount.source.starts_with('/') && network_file_systems::is_shared(Path::new(&mount.source))? {
            return Ok(());
        }

        // Each repetition means that another task on this source has finished its own write.
        loop {
            let stored = self.read_origin(&mount.source).await?;
            let found = match self.examine(&mount.source, &self.task.run.mounts).await {
                // A server or a FUSE mount may admit the task's user, but not root.
                Err(e) if is_permission_denied(&e) => return Ok(()),
                found => found?,
            };
            let next = Origin::after_start(stored.clone(), found, self.task, mount);
            if next == stored {
                return Ok(());
            }

            let file = OriginFile::new(self.process_volumes, self.task, &mount.source);
            if on_thread(move || file.replace(stored.as_ref(), next.as_ref())).await? {
                return Ok(());
            }
        }
    }

    async fn read_origin(&self, source: &str) -> anyhow::Result<Option<Origin>> {
        let file = OriginFile::new(self.process_volumes, self.task, source);
        on_thread(move || file.read()).await
    }

    /// Returns the task's mounts, and what this node has at the sources that matter.
    async fn examine_sources(&self) -> anyhow::Result<(Vec<Mount>, NodeSources)> {
        let task = self.task;
        let expected = &task.details.expected_files;
        let mut mounts = named_mounts(task, []);

        // Rule 2 asks whether the task's own mounts have files that can take the place of the expected ones.
        let mut substitutes = BTreeSet::new();
        if data_rules::may_hold_update(expected) {
            // If the node lacks the image, the start repeats this check after the pull.
            if let Some(image) = &task.run.image {
                let declared = engine::image_volumes(self.engine, &[image.clone()].into()).await?;
                mounts = named_mounts(task, declared.values().flatten());
            }
            let named = mounts.iter().filter(|mount| !mount.source.is_empty());
            substitutes.extend(named.flat_map(|mount| [mount.source.clone(), source_of(mount)]));
        }

        let local = expected.iter().filter(|files| files.is_local);
        let mut sources = substitutes.clone();
        sources.extend(local.flat_map(|files| [files.source.clone(), ExpectedFiles::location(files)]));

        let mut found = NodeSources {
            shared_databases: self.find_shared_databases().await?,
            ..NodeSources::default()
        };
        for source in &sources {
            let directory = self.examine(source, &mounts).await?;
            found
                .directories
                .extend(directory.map(|directory| (source.clone(), directory)));
        }
        // These come second. A task records an origin before it writes, so none of the files found above can lack one.
        for mount in mounts.iter().filter(|mount| substitutes.contains(&mount.source)) {
            let origin = self.read_origin(&mount.source).await?;
            if let Some((origin, directory)) = origin.zip(found.directories.get(&mount.source))
                && let Some(foreign) = origin.find_foreign_files(*directory, task, mount)
            {
                found.foreign.insert(mount.source.clone(), foreign);
            }
        }
        Ok((mounts, found))
    }

    /// Returns those of the sources with another server that are on shared storage, and hold this task's database.
    ///
    /// If the node lacks the image, the start repeats this check after the pull.
    async fn find_shared_databases(&self) -> anyhow::Result<BTreeSet<String>> {
        let run = &self.task.run;
        let expected = self.task.details.expected_files.iter();
        let served = Vec::from_iter(expected.filter(|files| files.kind == Expectation::Served));
        let config = match &run.image {
            Some(image) if !served.is_empty() => engine::read_config(self.engine, "images", image).await?,
            _ => None,
        };
        let Some(database) = config.as_ref().and_then(DatabaseImage::from_config) else {
            return Ok(BTreeSet::new());
        };

        let mut directories = Vec::new();
        let mut shared = BTreeSet::new();
        for mount in written_mounts(run).filter(|mount| !mount.labels.contains_key(TARGET_LABEL)) {
            let is_shared = if mount.source.starts_with('/') {
                let path = PathBuf::from(&mount.source);
                match on_thread(move || disk::examine_bind_source(&path)).await? {
                    Some(store) if store.directory.is_none() => continue,
                    store => store.is_some_and(|store| store.external),
                }
            } else {
                let store = examine_volume(self.engine, &mount.source, &run.mounts).await?;
                store.is_some_and(|store| store.remote)
            };

            directories.push(mount);
            if is_shared && served.iter().any(|files| files.source == mount.source) {
                shared.insert(mount.source.clone());
            }
        }
        if !database.has_data_in_common(&directories, |mount| shared.contains(&mount.source)) {
            shared.clear();
        }
        Ok(shared)
    }

    /// Examines the path of a bind, a volume, or `VOLUME/SUBPATH`.
    async fn examine(&self, source: &str, mounts: &[Mount]) -> anyhow::Result<Option<Directory>> {
        let store = if source.starts_with('/') {
            let path = PathBuf::from(source);
            on_thread(move || disk::examine(&path)).await?
        } else if self.task.run.image.is_none() {
            let path = self.process_volumes.join(source);
            on_thread(move || disk::examine(&path)).await?
        } else if let Some((volume, subpath)) = source.split_once('/') {
            match examine_volume(self.engine, volume, mounts).await? {
                Some(DataStore { path: Some(path), .. }) => {
                    let path = Path::new(&path).join(subpath);
                    on_thread(move || disk::examine(&path)).await?
                }
                // Only a container sees into a plug-in's volume. Docker starts none without its subpath.
                whole => whole,
            }
        } else {
            examine_volume(self.engine, source, mounts).await?
        };
        let Some(store) = store else {
            return Ok(None);
        };

        let mut directory = Directory::from(&store);
        if let Some(path) = store.path.filter(|_| !directory.is_empty && directory.id.is_some()) {
            let is_foreign = self.test_for_foreign_directory(source);
            let walk = move || Ok(disk::has_only_directories(Path::new(&path), is_foreign));
            directory.has_only_directories = on_thread(walk).await?;
        }
        Ok(Some(directory))
    }

    /// Returns a test for the directories below a new `source`: whether a sidecar has begun one as its own bind, such as
    /// `logs`. The files in that one are not the task's, unless the owner of the expected files had it at their path.
    fn test_for_foreign_directory(&self, source: &str) -> impl Fn(&Path) -> bool + use<> {
        let expected = self.task.details.expected_files.clone();
        let is_new = !expected.is_empty() && expected.iter().all(|files| files.source != source);
        let process_volumes = self.process_volumes.to_owned();
        move |path| {
            let read_origin = || OriginFile::of_bind(&process_volumes, &path.to_string_lossy()).read();
            let Some(Ok(Some(origin))) = is_new.then(read_origin) else {
                return false;
            };
            let Ok(Some(writers)) = disk::identify_directory(path).map(|id| origin.writers_of(id)) else {
                return false;
            };
            !expected
                .iter()
                .any(|files| has_written(writers, &files.service, &files.target))
        }
    }
}

async fn examine_volume(engine: &Engine, name: &str, mounts: &[Mount]) -> anyhow::Result<Option<DataStore>> {
    let _in_use = engine.use_volumes().await?;
    let volume = match engine
        .docker()
        .get::<DockerVolume>(&format!("/volumes/{}", escape(name)))
        .await
    {
        Err(e) if e.has_status(404) => mounts
            .iter()
            .find(|mount| mount.source == name)
            .and_then(DockerVolume::for_device),
        inspected => Some(inspected?),
    };
    on_thread(move || volume.as_ref().map(examine_docker_volume).transpose()).await
}

fn is_permission_denied(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<io::Error>();
    cause.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

async fn with_timeout<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(TIMEOUT, work)
        .await
        .context("Docker or the file system does not answer")?
}

async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> anyhow::Result<T> + Send + 'static) -> anyhow::Result<T> {
    let permit = THREADS.acquire().await?;
    let thread = netd_support::sync::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    thread.await?
}
