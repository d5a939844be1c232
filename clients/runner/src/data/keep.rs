//! Makes the unnamed volumes of running tasks outlive them, without stopping or copying anything.
//!
//! Docker cannot rename a volume. So a container's volume keeps its random name, and gets the mark of
//! `container::kept_volumes`. A process's volume is renamed, which its mount does not notice.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use model::{
    ApiError, Code, EndpointId,
    api::{Assignment, KeptVolumes},
    task_data::{is_random_name, is_unnamed_data, is_unnamed_volume, normalize_target},
};

use super::engine::{self, Contents};
use crate::{
    container::{self, Engine},
    process::{Processes, format_error},
    record::RecordStore,
    unnamed_volumes::{TARGET_LABEL, TASK_LABEL, covered_volumes, derived_name},
};

/// Returns the names of the tasks' unnamed volumes, all of which now outlive their tasks.
pub(crate) async fn keep_unnamed_volumes(
    engine: &Engine,
    processes: Processes,
    records: RecordStore,
    tasks: BTreeSet<EndpointId>,
) -> Result<KeptVolumes, ApiError> {
    let contents = engine::read_contents(engine).await;
    let contents =
        contents.map_err(|e| ApiError::new(Code::Unavailable, format!("{e:#}"), "systemctl status docker"))?;

    let kept = netd_support::sync::spawn_blocking(move || keep_on_disk(&contents, &processes, &records, tasks));
    let kept = kept
        .await
        .map_err(|e| ApiError::internal("keeping unnamed volumes", e))?;
    engine.request_sweep();
    kept.map_err(|e| {
        let hint = "copy its files to a named volume, and mount that";
        ApiError::new(Code::Conflict, format_error(e.as_ref()), hint)
    })
}

fn keep_on_disk(
    contents: &Contents,
    processes: &Processes,
    records: &RecordStore,
    tasks: BTreeSet<EndpointId>,
) -> anyhow::Result<KeptVolumes> {
    let records = records.load()?;
    let mut kept = KeptVolumes::new();
    for id in tasks {
        let task = records
            .iter()
            .map(|record| &record.order.task)
            .find(|task| task.id == id);
        let has_container = running_mounts(contents, &id).next().is_some();
        let volumes = match task {
            Some(task) if task.run.image.is_none() => keep_of_process(processes, task)?,
            Some(task) if has_container => keep_of_container(contents, task)?,
            _ => find_by_labels(contents, &id),
        };
        if !volumes.is_empty() {
            tracing::debug!(task = %id, ?volumes, "these unnamed volumes outlive the task");
            kept.insert(id, volumes);
        }
    }
    Ok(kept)
}

fn running_mounts<'a>(contents: &'a Contents, id: &'a EndpointId) -> impl Iterator<Item = &'a super::MountUse> {
    let of_tasks = contents.mounts.iter().filter(|mount| mount.user.service.is_some());
    of_tasks.filter(move |mount| mount.user.running && mount.user.name == id.as_str())
}

/// Marks the unnamed volumes of a task's running container. Returns their names by target, together with
/// those of kept volumes that its mounts cover.
fn keep_of_container(contents: &Contents, task: &Assignment) -> anyhow::Result<BTreeMap<String, String>> {
    let labelled = find_by_labels(contents, &task.id);
    let mut kept = covered_volumes(task);
    kept.retain(|target, name| labelled.get(target) == Some(name));

    for mount in running_mounts(contents, &task.id) {
        let target = normalize_target(&mount.user.target);
        let Some(name) = &mount.volume else { continue };
        if !is_unnamed_data(&task.run.mounts, &target) {
            continue;
        }

        if is_random_name(name) {
            mark_volume(contents, name)
                .with_context(|| format!("cannot keep the unnamed volume of {} at {target}", task.id))?;
        }
        kept.insert(target, name.clone());
    }
    Ok(kept)
}

fn mark_volume(contents: &Contents, name: &str) -> anyhow::Result<()> {
    let volume = contents.volumes.iter().find(|volume| volume.name == name);
    let volume = volume.context("Docker does not list it")?;
    ensure!(volume.driver == "local", "it has the driver {}", volume.driver);
    // With netd's option it has been created again, and containers mount it by name.
    if volume.is_plain() && !volume.is_prunable() {
        return Ok(());
    }
    container::mark_volume(&volume.mountpoint)
}

/// Finds the kept volumes of a task that has ended or is between two containers. Returns their names by target.
fn find_by_labels(contents: &Contents, id: &EndpointId) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for volume in &contents.volumes {
        let Some(labels) = &volume.labels else { continue };
        if labels.get(TASK_LABEL).is_some_and(|task| task == id.as_str())
            && let Some(target) = labels.get(TARGET_LABEL)
        {
            found.insert(target.clone(), volume.name.clone());
        }
    }
    found
}

/// Renames the unnamed volumes of a process task. Returns their new names by target.
fn keep_of_process(processes: &Processes, task: &Assignment) -> anyhow::Result<BTreeMap<String, String>> {
    let mut kept = BTreeMap::new();
    for (position, mount) in task.run.mounts.iter().enumerate() {
        if !is_unnamed_volume(mount) {
            continue;
        }
        let target = normalize_target(&mount.target);
        let name = derived_name(task, &target);
        let exists = processes
            .name_volume(&task.id, position, &name)
            .with_context(|| format!("cannot keep the unnamed volume of {} at {target}", task.id))?;
        if exists {
            kept.insert(target, name);
        }
    }
    Ok(kept)
}
