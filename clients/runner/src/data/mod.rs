//! Serves netd's requests about the data on this node: Docker's volumes, those of process tasks, and host paths.
//!
//! [`find`] reports which of them exist and who uses them. A part that cannot be read fails the whole response,
//! since a missing entry means that the data is not here. [`Volume`] moves or removes a volume, and [`keep`] makes
//! unnamed volumes outlive their tasks.

pub(crate) mod archive;
mod arrival;
mod digest;
mod disk;
mod engine;
mod expected;
pub(crate) mod keep;
mod network_file_systems;
mod origins;
mod volume;

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
pub(crate) use engine::read_config;
pub(crate) use expected::TaskFiles;
use model::{
    ApiError, Code,
    api::{DataSearch, DataStore, DataUser, MAX_RUNNER_LINE, NodeData},
    spec::MountKind,
};
use tokio::sync::Semaphore;
pub(crate) use volume::Volume;

use crate::{
    container::Engine,
    docker_volume::DockerVolume,
    process::{Processes, anonymous_volume, format_error},
    record::RecordStore,
};

/// Time for measuring all volumes of one request. netd waits twice as long.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes of a response's line that are reserved for the JSON around the data.
const RESPONSE_OVERHEAD: usize = 16;

/// Bounds the threads that a hung file system can hold.
static THREADS: Semaphore = Semaphore::const_new(8);

/// One mount of a task or container.
struct MountUse {
    /// The name, if it is a volume of Docker.
    volume: Option<String>,
    /// The source on the host, if it has one.
    path: Option<PathBuf>,
    /// The container's id; `None` for a process task.
    container: Option<String>,
    user: DataUser,
}

/// Returns the volumes and paths that match `search`, with their users.
pub(crate) async fn find(
    engine: &Engine,
    processes: &Processes,
    records: RecordStore,
    search: DataSearch,
) -> Result<NodeData, ApiError> {
    let images = async { Ok(engine::image_volumes(engine, &search.images).await?) };
    let contents = tokio::try_join!(engine::read_contents(engine), images);
    let (contents, images) =
        contents.map_err(|e| ApiError::new(Code::Unavailable, format!("{e:#}"), "systemctl status docker"))?;

    let mut asked = contents
        .volumes
        .iter()
        .filter(|volume| search.volumes.contains(&volume.name));
    if asked.any(DockerVolume::is_prunable) {
        engine.expect_record();
    }

    let folder = processes.volume_folder();
    let permit = THREADS.acquire().await;
    let found = netd_support::sync::spawn_blocking(move || {
        let _permit = permit;
        find_on_disk(contents, &folder, &records, &search).map(|data| NodeData { images, ..data })
    });
    let found = found.await.map_err(|e| ApiError::internal("looking for data", e))?;
    found.map_err(|e| ApiError::new(Code::Unavailable, format_error(e.as_ref()), "journalctl -u netd-run"))
}

fn find_on_disk(
    contents: engine::Contents,
    volume_folder: &Path,
    records: &RecordStore,
    search: &DataSearch,
) -> anyhow::Result<NodeData> {
    let mut mounts = contents.mounts;
    mounts.extend(mounts_of_processes(records, volume_folder)?);
    for path in mounts.iter_mut().filter_map(|mount| mount.path.as_mut()) {
        // A stopped container may name a source that is gone.
        if let Ok(real) = path.canonicalize() {
            *path = real;
        }
    }

    let is_asked = |name: &str| search.volumes.iter().any(|pattern| DataSearch::matches(pattern, name));
    let mut data = NodeData::default();
    for volume in contents.volumes {
        if is_asked(&volume.name) || is_used_by_searched_project(&volume.name, search, &mounts) {
            let mut store = examine_docker_volume(&volume)?;
            add_users(&mut store, Some(&volume.name), &mounts);
            data.volumes.insert(volume.name, store);
        }
    }

    let names =
        list_process_volumes(volume_folder).with_context(|| format!("cannot list {}", volume_folder.display()))?;
    for name in names.into_iter().filter(|name| is_asked(name)) {
        if let Some(store) = disk::examine(&volume_folder.join(&name))? {
            data.process_volumes.insert(name, store);
        }
    }
    for path in &search.paths {
        if let Some(store) = disk::examine_bind_source(Path::new(path))? {
            data.paths.insert(path.clone(), store);
        }
    }
    for store in data.process_volumes.values_mut().chain(data.paths.values_mut()) {
        add_users(store, None, &mounts);
    }
    origins::add_writers(&mut data, volume_folder);

    if search.sizes {
        measure_sizes(&mut data);
    }
    ensure!(
        serde_json::to_vec(&data)?.len() + RESPONSE_OVERHEAD < MAX_RUNNER_LINE,
        "{} volumes are too many for one answer; try: netctl volume inspect NAME",
        data.volumes.len() + data.process_volumes.len()
    );
    Ok(data)
}

/// Whether `search` names a Compose project, and one of its containers mounts `volume`.
fn is_used_by_searched_project(volume: &str, search: &DataSearch, mounts: &[MountUse]) -> bool {
    search.project.is_some()
        && mounts
            .iter()
            .any(|mount| mount.volume.as_deref() == Some(volume) && mount.user.project == search.project)
}

/// Describes a volume of Docker. A tmpfs, or a volume whose directory is missing, counts as empty.
fn examine_docker_volume(volume: &DockerVolume) -> anyhow::Result<DataStore> {
    let mut store = match volume.folder() {
        Some(folder) => disk::examine(folder)?.unwrap_or_default(),
        None => DataStore::default(),
    };
    let is_missing = volume.folder().is_some() && store.path.is_none();
    store.empty |= volume.is_in_memory() || is_missing;
    store.remote = volume.is_remote();
    Ok(store)
}

/// Lists the named volumes of process tasks. Directories that start with a dot are netd-run's own.
fn list_process_volumes(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    if folder.try_exists()? {
        for entry in fs::read_dir(folder)? {
            if let Ok(name) = entry?.file_name().into_string()
                && !name.starts_with('.')
            {
                names.push(name);
            }
        }
    }
    Ok(names)
}

fn mounts_of_processes(records: &RecordStore, volume_folder: &Path) -> anyhow::Result<Vec<MountUse>> {
    let mut mounts = Vec::new();
    for record in records
        .load()?
        .iter()
        .filter(|record| record.order.task.run.image.is_none())
    {
        let task = &record.order.task;
        for (position, mount) in task.run.mounts.iter().enumerate() {
            let path = match mount.kind {
                MountKind::Tmpfs => continue,
                // An anonymous volume ends with its task, and is not reported. If netd has asked to keep it, its
                // directory has been renamed to the derived name. The record does not show that; only the disk does.
                MountKind::Volume if anonymous_volume(volume_folder, &task.id, position).exists() => continue,
                MountKind::Volume if mount.source.is_empty() => {
                    volume_folder.join(crate::unnamed_volumes::derived_name(task, &mount.target))
                }
                MountKind::Volume => volume_folder.join(&mount.source),
                MountKind::Bind => PathBuf::from(&mount.source),
            };
            let user = DataUser {
                name: task.id.to_string(),
                service: Some(task.service.clone()),
                target: mount.target.clone(),
                writes: !mount.read_only,
                running: record.done.is_none(),
                ..DataUser::default()
            };
            mounts.push(MountUse {
                volume: None,
                path: Some(path),
                container: None,
                user,
            });
        }
    }
    Ok(mounts)
}

/// Adds the users of `store`: those that mount it, and, as `nested`, those that mount a path above or below it.
fn add_users(store: &mut DataStore, volume: Option<&str>, mounts: &[MountUse]) {
    for mount in mounts {
        let paths = store.path.as_deref().map(Path::new).zip(mount.path.as_deref());
        let is_same_volume = volume.is_some() && mount.volume.as_deref() == volume;
        let is_same = is_same_volume || paths.is_some_and(|(stored, mounted)| stored == mounted);
        let overlaps =
            paths.is_some_and(|(stored, mounted)| stored.starts_with(mounted) || mounted.starts_with(stored));
        if is_same || overlaps {
            store.users.push(DataUser {
                nested: !is_same,
                ..mount.user.clone()
            });
        }
    }
}

/// Fills in the sizes of as many volumes as time allows.
///
/// Each volume first gets an equal share of half the time, so that a huge one does not hide the others' sizes.
/// A second round spends the rest on the unfinished ones.
fn measure_sizes(data: &mut NodeData) {
    let end = Instant::now() + MEASURE_TIMEOUT;
    let mut stores = Vec::from_iter(data.volumes.values_mut().chain(data.process_volumes.values_mut()));
    let share = match stores.len() {
        0 | 1 => MEASURE_TIMEOUT,
        count => MEASURE_TIMEOUT.div_f64(2.0 * count as f64),
    };

    for time in [share, MEASURE_TIMEOUT] {
        for store in stores.iter_mut().filter(|store| store.bytes.is_none()) {
            let deadline = end.min(Instant::now() + time);
            store.bytes = store
                .path
                .as_ref()
                .and_then(|path| disk::size(Path::new(path), deadline));
        }
    }
}
