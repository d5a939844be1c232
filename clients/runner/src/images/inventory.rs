//! Reports this node's images to netd: the *pushed* ones, which netctl has uploaded to the cluster without a
//! registry, and those that the tasks run.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    ApiError, Code,
    api::{ImageFacts, NodeImages},
    pushed_image,
};
use serde_json::json;
use tokio::time::timeout;

use crate::{
    container::Engine,
    docker::{Docker, DockerError, escape},
    image_store::responses::{Container, Inspected, ListedImage, inspect},
};

/// How long a list waits for pruned images to return. The leader waits longer for the list.
const RESTORE_WAIT: Duration = Duration::from_secs(5);

/// All tags below [`pushed_image::PREFIX`].
pub(super) async fn list_pushed_tags(docker: &Docker) -> Result<Vec<String>, DockerError> {
    let filter = json!({"reference": [format!("{}*", pushed_image::PREFIX)]});
    let listed: Vec<ListedImage> = docker
        .get(&format!("/images/json?filters={}", escape(&filter.to_string())))
        .await?;
    let tags = listed.into_iter().flat_map(|image| image.repo_tags.unwrap_or_default());
    Ok(tags.filter(|tag| tag.starts_with(pushed_image::PREFIX)).collect())
}

pub(crate) async fn list(engine: &Engine) -> Result<NodeImages, ApiError> {
    if engine.is_absent() {
        return Ok(NodeImages::default());
    }

    let lists = tokio::try_join!(list_pushed(engine), list_running(engine));
    let (pushed, running) =
        lists.map_err(|e| ApiError::new(Code::Unavailable, e.to_string(), "systemctl status docker"))?;
    Ok(NodeImages {
        has_docker: true,
        pushed,
        running,
    })
}

/// Lists the pushed images, and begins to restore those that a prune has taken. Their files count as copies meanwhile.
async fn list_pushed(engine: &Engine) -> Result<BTreeMap<String, ImageFacts>, DockerError> {
    let docker = engine.docker();
    let mut tags = list_pushed_tags(docker).await?;
    let mut pruned = engine.archives().list();
    pruned.retain(|image| !tags.contains(image));

    let mut images = BTreeMap::new();
    for image in &pruned {
        if let Some(archive) = engine.archives().open(image).await {
            let facts = ImageFacts {
                bytes: archive.bytes_from(0),
                platform: archive.config.platform,
                created: String::new(),
            };
            images.insert(image.clone(), facts);
        }
    }

    tags.extend_from_slice(&pruned);
    let engine = engine.clone();
    let restore = netd_support::sync::spawn(async move {
        for image in pruned {
            engine.archives().restore(engine.docker(), &image).await;
        }
    });
    let _ = timeout(RESTORE_WAIT, restore).await;

    for tag in tags {
        if pushed_image::digest(&tag).is_some()
            && let Some(image) = inspect(docker, &tag).await?
        {
            let platform = format!("{}/{}", image.os, image.architecture);
            images.insert(
                tag,
                ImageFacts {
                    platform,
                    bytes: image.size,
                    created: image.created,
                },
            );
        }
    }
    Ok(images)
}

/// Returns, by service, the [`checksum`]s of the images that its tasks run here.
///
/// Only images named by a plain tag count, since only those can differ between nodes.
async fn list_running(engine: &Engine) -> Result<BTreeMap<String, BTreeSet<String>>, DockerError> {
    let mut services_by_image = BTreeMap::<String, Vec<String>>::new();
    for container in engine.docker().get::<Vec<Container>>("/containers/json").await? {
        let label = |key: &str| container.labels.as_ref()?.get(&format!("com.docker.swarm.{key}"));
        let is_tag = !container.image.contains('@') && !container.image.starts_with(pushed_image::PREFIX);
        if is_tag && label("task.name").is_some_and(|name| engine.is_claimed(name)) {
            services_by_image
                .entry(container.image_id.clone())
                .or_default()
                .extend(label("service.name").map(|name| name.to_lowercase()));
        }
    }

    let mut running = BTreeMap::<_, BTreeSet<_>>::new();
    for (id, services) in services_by_image {
        let Some(image) = inspect(engine.docker(), &id).await? else {
            continue;
        };
        for service in services {
            running.entry(service).or_default().insert(checksum(&image));
        }
    }
    Ok(running)
}

/// Hashes an image's layers, command and environment. Unlike its id, these do not depend on Docker's image store.
fn checksum(image: &Inspected) -> String {
    let lists = ["Entrypoint", "Cmd", "Env"].map(|key| image.config[key].as_array().cloned().unwrap_or_default());
    netd_images::sha256(json!([image.root.layers, lists]).to_string().as_bytes())
}
