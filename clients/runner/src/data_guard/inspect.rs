//! Gathers the facts that the data guard's [rules](super::rules) need, from the file system, Docker and netd.
//!
//! The guard keeps two tasks from writing to the same files. It must know where the sources of their mounts really
//! lead, whether an image is a database, and whether a stopping task's service still exists. A source is *as spelled* before that resolution.

use std::{
    collections::BTreeMap,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};

use model::{api::ServiceInfo, databases::DatabaseImage};
use netd_client::Client;
use serde::Deserialize;
use tokio::{sync::Semaphore, time::timeout};

use super::{
    rules::{Findings, ImageKind, ImageQuestion, Questions, ServiceKey},
    source::{DockerVolume, Location, Source},
};
use crate::{
    container::Engine,
    data::read_config,
    docker::{DockerError, escape, with_timeout},
};

/// Time limit of each single question.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Bounds the threads that a hung file system can hold.
static THREADS: Semaphore = Semaphore::const_new(32);

#[derive(Debug, Default)]
pub(crate) struct Inspection {
    pub(crate) findings: Findings,
    /// Set if Docker could not describe a volume. The findings then know only how its service spells it.
    pub(crate) docker_error: Option<DockerError>,
}

/// The part of Docker's description of a volume that says where its files are.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedVolume {
    driver: String,
    #[serde(default)]
    mountpoint: PathBuf,
    options: Option<BTreeMap<String, String>>,
}

/// Answers every question. `process_volumes` is the directory with the volumes of tasks without an image.
pub(crate) async fn inspect(
    questions: Questions,
    engine: &Engine,
    netd: &Client,
    process_volumes: &Path,
) -> Inspection {
    let mut inspection = Inspection::default();

    for service in questions.services {
        let exists = service_exists(netd, &service).await;
        inspection.findings.exists.insert(service, exists);
    }

    if let Some(question) = questions.image {
        let kind = with_timeout(TIMEOUT, identify_image(engine, &question)).await;
        inspection.findings.image = Some(kind.unwrap_or_else(|e| {
            inspection.docker_error = Some(e);
            ImageKind::Other
        }));
    }

    for source in questions.sources {
        let mut location = Location::as_spelled(&source);
        match &source {
            Source::ProcessVolume(name) => location.path = Some(process_volumes.join(name)),
            Source::DockerVolume(volume) if inspection.docker_error.is_none() && !engine.is_absent() => {
                match locate_volume(engine, volume).await {
                    Ok(found) => location = found,
                    // Docker will create it with the service's options.
                    Err(e) if e.has_status(404) => {}
                    Err(e) => inspection.docker_error = Some(e),
                }
            }
            Source::DockerVolume(_) | Source::Bind(_) => {}
        }

        let location = resolve_with_timeout(location).await;
        inspection.findings.locations.insert(source, location);
    }
    inspection
}

async fn identify_image(engine: &Engine, question: &ImageQuestion) -> Result<ImageKind, DockerError> {
    let mut config = read_config(engine, "images", &question.image).await?;
    if let (None, Some(container)) = (&config, &question.container) {
        config = read_config(engine, "containers", container).await?;
    }
    Ok(match config.as_ref().map(DatabaseImage::from_config) {
        None => ImageKind::NotPulled,
        Some(None) => ImageKind::Other,
        Some(Some(database)) => ImageKind::Database(database),
    })
}

/// Asks netd whether a service still exists. Without an answer it counts as removed, which only delays a start
/// until the service's stopping task has ended.
async fn service_exists(netd: &Client, (name, identity): &ServiceKey) -> bool {
    let path = format!("/v1/services/{name}");
    match timeout(TIMEOUT, netd.get::<ServiceInfo>(&path)).await {
        // An identity is `CLUSTER/INDEX`.
        Ok(Ok(info)) => identity.ends_with(&format!("/{}", info.service.index)),
        _ => false,
    }
}

async fn locate_volume(engine: &Engine, volume: &DockerVolume) -> Result<Location, DockerError> {
    let path = format!("/volumes/{}", escape(&volume.name));
    let inspected: InspectedVolume = with_timeout(TIMEOUT, engine.docker().get(&path)).await?;

    let options = inspected.options.unwrap_or_default();
    let is_directory = inspected.driver == "local" && !options.contains_key("device");
    let actual = DockerVolume {
        options,
        ..volume.clone()
    };

    let mut location = Location::as_spelled(&Source::DockerVolume(actual));
    if is_directory {
        location.path = Some(inspected.mountpoint.join(&volume.subpath));
    }
    Ok(location)
}

/// Runs [`resolve_path`] on a thread, and returns `location` unchanged if that takes too long.
///
/// A hung file system must not hold up tasks whose data is elsewhere. A task whose data is there cannot start anyway.
async fn resolve_with_timeout(location: Location) -> Location {
    if location.path.is_none() {
        return location;
    }

    let spelled = location.clone();
    let resolved = async {
        let permit = THREADS.acquire().await.ok()?;
        let thread = netd_support::sync::spawn_blocking(move || {
            let _permit = permit;
            resolve_path(location)
        });
        thread.await.ok()
    };
    timeout(TIMEOUT, resolved).await.ok().flatten().unwrap_or(spelled)
}

/// Follows the links in a location's path, and adds its inode. A socket, a pipe or a device becomes a location that
/// equals no other.
pub(super) fn resolve_path(mut location: Location) -> Location {
    let Some(path) = location.path.take() else {
        return location;
    };

    if let Ok(metadata) = path.metadata() {
        if !metadata.is_dir() && !metadata.is_file() {
            return Location::default();
        }
        location.inode = Some((metadata.dev(), metadata.ino()));
        location.is_file = metadata.is_file();
    }

    // The start of a task may create the last components.
    let real = path.ancestors().find_map(|ancestor| {
        let missing = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(missing))
    });
    location.path = Some(real.unwrap_or(path));
    location
}
