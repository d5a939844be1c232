//! Keeps `docker image prune -a` from deleting pushed images, which no registry could supply again.
//!
//! Docker spares an image that has a container. So each needed image gets a *pin*: a container that never starts.
//!
//! A pin does not protect against `docker system prune`, which spares only running containers. A running pin would cost
//! a process for each image, and would need a program that runs in any image.

use std::collections::BTreeMap;

use model::{problem::Problem, pushed_image};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::responses::{Container, inspect};
use crate::docker::{Docker, DockerError, escape};

/// The label of a pin. Its value is the image's name.
const LABEL: &str = "netd.keeps-image";

fn container_name(image: &str) -> String {
    format!("netd-keep-image-{:.16}", netd_images::sha256(image.as_bytes()))
}

/// Returns the ids of the pinned images, by name.
pub(super) async fn list(docker: &Docker) -> Result<BTreeMap<String, String>, DockerError> {
    let filter = json!({"label": [LABEL]});
    let path = format!("/containers/json?all=1&filters={}", escape(&filter.to_string()));
    let containers: Vec<Container> = docker.get(&path).await?;
    let pins = containers
        .into_iter()
        .filter_map(|pin| Some((pin.labels?.remove(LABEL)?, pin.image_id)));
    Ok(pins
        .filter(|(image, _)| pushed_image::digest(image).is_some())
        .collect())
}

/// Pins `image`, if this node has it.
pub(super) async fn add(docker: &Docker, image: &str) -> Result<(), DockerError> {
    let conflict = match create_container(docker, image).await {
        Err(e) if e.has_status(409) => e,
        result => return result,
    };

    match docker
        .get::<Value>(&format!("/containers/{}/json", container_name(image)))
        .await
    {
        Ok(existing) if existing["Config"]["Labels"][LABEL] == image => Ok(()),
        // Docker has reserved the name for a concurrent call, which reports its own failure.
        Err(e) if e.has_status(404) => Ok(()),
        _ => Err(conflict),
    }
}

/// Words a failure of [`add`] for the node's problems.
pub(super) fn describe_failure(image: &str, error: &DockerError) -> Problem {
    Problem::new(
        format!(
            "cannot protect the image {} from a prune: {error}",
            pushed_image::short_name(image)
        ),
        "journalctl -u docker",
    )
}

async fn create_container(docker: &Docker, image: &str) -> Result<(), DockerError> {
    let Some(inspected) = inspect(docker, image).await? else {
        return Ok(());
    };

    // With the image's labels, Compose would take the pin for a part of the project that has built the image.
    let mut labels = with_empty_values(&inspected.config["Labels"]);
    labels.insert(LABEL, image);
    let body = json!({
        "Image": image,
        "Entrypoint": ["/never-started"],
        "Labels": labels,
        // Docker creates no volume for a `VOLUME` that a tmpfs covers.
        "HostConfig": {"NetworkMode": "none", "Tmpfs": with_empty_values(&inspected.config["Volumes"])},
    });
    let path = format!("/containers/create?name={}", container_name(image));
    docker.post::<IgnoredAny>(&path, &body).await.map(drop)
}

fn with_empty_values(object: &Value) -> BTreeMap<&str, &str> {
    let entries = object.as_object().into_iter().flatten();
    entries.map(|(key, _)| (key.as_str(), "")).collect()
}

pub(super) async fn remove(docker: &Docker, image: &str) -> Result<(), DockerError> {
    docker
        .delete(&format!("/containers/{}?v=1", container_name(image)))
        .await
}

/// Gives pinned images their names back. Of an image with several tags, a prune may leave only one.
pub(super) async fn restore_tags(docker: &Docker, present_tags: &mut Vec<String>) -> Result<(), DockerError> {
    for (image, id) in list(docker).await? {
        if present_tags.contains(&image) {
            continue;
        }
        let (repository, tag) = image.rsplit_once(':').unwrap_or_default();
        let path = format!("/images/{id}/tag?repo={}&tag={tag}", escape(repository));
        match docker.post(&path, &()).await {
            Ok(()) => present_tags.push(image),
            Err(e) => tracing::debug!("the image {image} is gone despite its pin: {e}"),
        }
    }
    Ok(())
}
