//! Examines the files that a task's assignment expects, so that [`data_rules::check_files`] can decide on its start.
//!
//! Unlike [`super::find`], this touches only the task's own sources. So a hung file system holds up no other task, and
//! a process does not depend on Docker.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;
use model::{
    api::{Assignment, DataStore},
    data_rules::{self, Directory},
    spec::Mount,
};
use tokio::{sync::Semaphore, time::timeout};

use super::{disk, engine, examine_docker_volume};
use crate::{container::Engine, docker::escape, task::FilesObstacle, unnamed_volumes::named_mounts};

/// Time limit of a whole check.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Bounds the threads that hung file systems can hold.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Returns why `task` must wait for its files. A task also waits while they cannot be examined.
///
/// `process_volumes` is the directory with the volumes of tasks without an image. A container needs none.
pub(crate) async fn check_expected_files(
    engine: &Engine,
    process_volumes: Option<&Path>,
    task: &Assignment,
) -> Result<(), FilesObstacle> {
    let examined = timeout(TIMEOUT, examine_sources(engine, process_volumes, task)).await;
    let (mounts, found) = examined
        .context("Docker or the file system does not answer")
        .and_then(|examined| examined)
        .map_err(|e| FilesObstacle {
            why: format!("waits, since netd-run cannot examine its files: {e:#}; try: netctl doctor"),
            is_due_to_mounts: false,
        })?;

    data_rules::check_files(&task.details.expected_files, &mounts, |source| {
        found.get(source).copied()
    })
    .map_err(FilesObstacle::from)
}

/// Returns the task's mounts, and what this node has at the sources that matter.
async fn examine_sources(
    engine: &Engine,
    process_volumes: Option<&Path>,
    task: &Assignment,
) -> anyhow::Result<(Vec<Mount>, BTreeMap<String, Directory>)> {
    let expected = &task.details.expected_files;
    let mut sources = BTreeSet::from_iter(
        expected
            .iter()
            .filter(|files| files.is_local)
            .map(|files| files.source.clone()),
    );
    let mut mounts = named_mounts(task, []);
    if data_rules::may_hold_update(expected) {
        // If the node lacks the image, the start repeats this check after the pull.
        if let Some(image) = &task.run.image {
            let declared = engine::image_volumes(engine, &[image.clone()].into()).await?;
            mounts = named_mounts(task, declared.values().flatten());
        }
        sources.extend(
            mounts
                .iter()
                .map(|mount| mount.source.clone())
                .filter(|source| !source.is_empty()),
        );
    }

    let mut found = BTreeMap::new();
    for source in sources {
        let store = if source.starts_with('/') {
            let path = PathBuf::from(&source);
            on_thread(move || disk::examine(&path)).await?
        } else if let Some(root) = process_volumes.filter(|_| task.run.image.is_none()) {
            let path = root.join(&source);
            on_thread(move || disk::examine(&path)).await?
        } else {
            examine_volume(engine, &source, &mounts).await?
        };
        found.extend(store.map(|store| (source, Directory::from(&store))));
    }
    Ok((mounts, found))
}

async fn examine_volume(engine: &Engine, name: &str, mounts: &[Mount]) -> anyhow::Result<Option<DataStore>> {
    let volume = match engine
        .docker()
        .get::<engine::Volume>(&format!("/volumes/{}", escape(name)))
        .await
    {
        Err(e) if e.has_status(404) => mounts
            .iter()
            .find(|mount| mount.source == name)
            .and_then(engine::Volume::for_device),
        inspected => Some(inspected?),
    };
    on_thread(move || volume.as_ref().map(examine_docker_volume).transpose()).await
}

async fn on_thread(
    examine: impl FnOnce() -> anyhow::Result<Option<DataStore>> + Send + 'static,
) -> anyhow::Result<Option<DataStore>> {
    let permit = THREADS.acquire().await?;
    let thread = netd_sync::spawn_blocking(move || {
        let _permit = permit;
        examine()
    });
    thread.await?
}
