//! Reads Docker's volumes, and the mounts of all its containers, including those that netd does not run.
//!
//! The sibling modules use this to tell who uses a volume before it is moved or removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use model::api::DataUser;
use serde::Deserialize;
use serde_json::Value;

use super::MountUse;
use crate::{
    container::{Engine, HOLDER, VolumesInUse},
    docker::{Docker, DockerError, escape},
    docker_volume::DockerVolume,
};

/// A snapshot of Docker's volumes and mounts.
#[derive(Default)]
pub(super) struct Contents {
    pub(super) volumes: Vec<DockerVolume>,
    pub(super) mounts: Vec<MountUse>,
    /// Keeps the directories of the volumes in place.
    _in_use: Option<VolumesInUse>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    id: String,
    state: String,
    names: Option<Vec<String>>,
    labels: Option<BTreeMap<String, String>>,
    mounts: Option<Vec<Mount>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Mount {
    name: Option<String>,
    source: Option<PathBuf>,
    destination: String,
    #[serde(rename = "RW")]
    writable: bool,
}

/// Takes the snapshot. It is empty on a host without Docker.
pub(super) async fn read_contents(engine: &Engine) -> anyhow::Result<Contents> {
    if engine.is_absent() {
        return Ok(Contents::default());
    }

    let docker = engine.docker();
    let in_use = engine.use_volumes().await?;
    let volumes = DockerVolume::list(docker, "").await?;
    let folders = BTreeMap::from_iter(
        volumes
            .iter()
            .filter_map(|volume| Some((&volume.name, volume.folder()?))),
    );

    let mut mounts = Vec::new();
    for mut container in docker.get::<Vec<Container>>("/containers/json?all=1").await? {
        let Some(container_mounts) = container
            .mounts
            .take()
            .filter(|container_mounts| !container_mounts.is_empty())
        else {
            continue;
        };
        let user = describe_user(docker, &container).await?;
        if user.name == HOLDER {
            continue;
        }
        for mount in container_mounts {
            let path = match &mount.name {
                Some(volume) => folders.get(volume).map(PathBuf::from),
                None => mount.source.filter(|source| source.is_absolute()),
            };
            let user = DataUser {
                target: mount.destination,
                writes: mount.writable,
                ..user.clone()
            };
            mounts.push(MountUse {
                volume: mount.name,
                container: Some(container.id.clone()),
                path,
                user,
            });
        }
    }
    Ok(Contents {
        volumes,
        mounts,
        _in_use: Some(in_use),
    })
}

/// The paths that these images declare as volumes. An image that the engine lacks has no entry.
pub(super) async fn image_volumes(
    engine: &Engine,
    images: &BTreeSet<String>,
) -> Result<BTreeMap<String, BTreeSet<String>>, DockerError> {
    let mut found = BTreeMap::new();
    for image in images {
        if let Some(config) = read_config(engine, "images", image).await? {
            let targets = config["Volumes"].as_object().into_iter().flatten();
            found.insert(image.clone(), targets.map(|(target, _)| target.clone()).collect());
        }
    }
    Ok(found)
}

/// Returns the `Config` of one of the engine's `images` or `containers`, or `None` if the engine lacks it.
pub(crate) async fn read_config(engine: &Engine, kind: &str, name: &str) -> Result<Option<Value>, DockerError> {
    if engine.is_absent() {
        return Ok(None);
    }
    match engine
        .docker()
        .get::<Value>(&format!("/{kind}/{}/json", escape(name)))
        .await
    {
        Err(e) if e.has_status(400) || e.has_status(404) => Ok(None),
        inspected => Ok(Some(inspected?["Config"].take())),
    }
}

/// Describes a container as a user of data. A task's container goes by the task's id.
async fn describe_user(docker: &Docker, container: &Container) -> Result<DataUser, DockerError> {
    let label = |key: &str| container.labels.as_ref()?.get(key).cloned();
    // Each link to the container adds a name with a second slash.
    let mut names = container
        .names
        .iter()
        .flatten()
        .filter_map(|name| name.strip_prefix('/'));
    let name = names.find(|name| !name.contains('/')).unwrap_or(&container.id);

    let mut user = DataUser {
        name: name.to_owned(),
        project: label(netd_compose::PROJECT_LABEL),
        project_service: label(netd_compose::SERVICE_LABEL),
        running: matches!(container.state.as_str(), "running" | "paused" | "restarting"),
        ..DataUser::default()
    };

    // The labels alone prove nothing: an image from `docker commit` passes them on.
    let has_task_name = name.starts_with("netd-") || label("com.docker.swarm.task.name").as_deref() == Some(name);
    if has_task_name && let Some(task) = label("netd.task") {
        user.name = task;
        user.service = label("netd.service").and_then(|service| service.parse().ok());
    } else if !user.running {
        match docker.get::<Value>(&format!("/containers/{}/json", container.id)).await {
            Err(e) if e.has_status(404) => {}
            inspected => user.starts_again = inspected?["HostConfig"]["RestartPolicy"]["Name"] == "always",
        }
    }
    Ok(user)
}
