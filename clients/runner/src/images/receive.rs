//! Receives a pushed image from netctl or another node, and loads it into Docker.
//!
//! The sender first sends the image's config. This node responds with the number of leading layers that it has,
//! and gets only the rest. The image is loaded under a temporary tag, and gets its name only after Docker has
//! created a container of it. Docker has two image stores, the *classic* one and containerd's.
//!
//! The temporary tag is needed because containerd's store keeps the tag of an image that it could not unpack. That
//! store also needs the files of the layers that it has already, which come from a local `docker save`.

use std::{
    hash::{BuildHasher, RandomState},
    io,
};

use anyhow::Context;
use model::{api::Done, pushed_image};
use netd_images::{
    Config,
    transfer::{self, with_keepalive},
};
use serde_json::Value;
use tokio::{io::BufReader, net::UnixStream};

use super::send::{export_image, to_api_error};
use crate::{
    container::Engine,
    docker::{Docker, escape},
    image_store::{
        responses::{ListedImage, inspect},
        streams::{Base, load},
    },
    reply::reply,
};

/// Serves one transfer of the image `name`.
pub(crate) async fn receive(engine: &Engine, name: &str, stream: BufReader<UnixStream>) -> io::Result<()> {
    let (mut from, mut answers) = tokio::io::split(stream);
    let steps = async {
        let digest = pushed_image::require_digest(name)?;
        // A node without Docker refuses at once, so that an upload can take another.
        let info: Value = with_keepalive(&mut answers, engine.docker().get("/info")).await??;
        let is_classic = !info["DriverStatus"].to_string().contains("io.containerd.snapshotter");
        reply(&mut answers, Ok(Done {})).await?;

        let config = transfer::read_config(&mut from, digest).await?;
        let base = with_keepalive(&mut answers, find_base(engine.docker(), name, &config, is_classic)).await??;
        reply(&mut answers, Ok(base.layers)).await?;

        if !base.is_whole {
            // Loading under `name` would be unsafe: containerd's store keeps the tag even if it refuses the layers.
            let temporary_tag = format!("{}incoming:{}", pushed_image::PREFIX, RandomState::new().hash_one(name));
            let loaded = with_keepalive(&mut answers, async {
                let bytes = load(engine.docker(), &config, base, &temporary_tag, &mut from).await?;
                verify_and_tag(engine, &temporary_tag, name).await.map(|()| bytes)
            })
            .await;
            // If this fails, `remove_unused` removes the tag later.
            let _ = engine.docker().delete(&format!("/images/{temporary_tag}")).await;
            let bytes = loaded??;
            tracing::info!("received {bytes} bytes of layers for {name}");
        }

        // Tasks can run without the file, so the copy succeeds in any case. `remove_unused` tries again.
        with_keepalive(&mut answers, engine.archives().save(engine.docker(), name)).await?;
        anyhow::Ok(Done {})
    };

    let result = steps.await.map_err(to_api_error);
    reply(&mut answers, result).await
}

/// Determines which layers of the image `name` need not be sent, and exports them if Docker needs their files.
async fn find_base(docker: &Docker, name: &str, config: &Config, is_classic: bool) -> anyhow::Result<Base> {
    if inspect(docker, name)
        .await?
        .is_some_and(|image| image.root.layers == config.layers)
    {
        return Ok(Base {
            layers: config.layers.len(),
            content: None,
            is_whole: true,
        });
    }

    let Some((id, layers)) = find_closest_image(docker, config).await? else {
        return Ok(Base::default());
    };
    if is_classic {
        return Ok(Base {
            layers,
            ..Base::default()
        });
    }

    Ok(match export_image(docker, &id).await {
        Ok(archive) => Base {
            layers: config.count_shared_layers(&archive.config.layers),
            content: Some(archive),
            is_whole: false,
        },
        Err(e) => {
            tracing::warn!("all layers of {name} must travel, since Docker cannot save {id}: {e:#}");
            Base::default()
        }
    })
}

/// Returns the id of the local image that shares the most leading layers with `config`, and their number.
async fn find_closest_image(docker: &Docker, config: &Config) -> anyhow::Result<Option<(String, usize)>> {
    let mut most_layers = 0;
    let mut closest = None;
    for ListedImage { id, repo_tags } in docker.get::<Vec<ListedImage>>("/images/json").await? {
        let is_unverified = repo_tags.iter().flatten().any(|tag| is_temporary_tag(tag));
        let shared = match inspect(docker, &id).await {
            Ok(Some(image)) if !is_unverified => config.count_shared_layers(&image.root.layers),
            // Skipping an image that cannot be inspected only makes the transfer longer.
            _ => 0,
        };
        if shared > most_layers {
            most_layers = shared;
            closest = Some((id, shared));
        }
    }
    Ok(closest)
}

fn is_temporary_tag(tag: &str) -> bool {
    tag.starts_with(pushed_image::PREFIX) && pushed_image::digest(tag).is_none()
}

async fn verify_and_tag(engine: &Engine, temporary_tag: &str, name: &str) -> anyhow::Result<()> {
    engine
        .create_unstarted(temporary_tag)
        .await
        .context("Docker cannot use it")?;
    let (repository, tag) = name.rsplit_once(':').unwrap_or_default();
    let path = format!("/images/{temporary_tag}/tag?repo={}&tag={tag}", escape(repository));
    Ok(engine.docker().post(&path, &()).await?)
}
