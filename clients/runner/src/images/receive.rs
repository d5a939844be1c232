//! Receives an image. It gets its name only after Docker has made a container of it.

use std::{
    hash::{BuildHasher, RandomState},
    io,
};

use anyhow::{Context, bail};
use model::{api::Done, pushed_image};
use netd_images::{
    Archive, Config,
    load::LoadWriter,
    transfer::{self, at_work},
};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, BufReader},
    net::UnixStream,
    time::timeout,
};

use super::{
    inventory::{Listed, inspect},
    send::{DOCKER_PATIENCE, failed, save},
};
use crate::{
    container::Engine,
    docker::{Docker, escape},
    reply::reply,
};

/// The layers that this node has already.
#[derive(Default)]
struct Base {
    layers: usize,
    /// The classic store skips the files of known layers. containerd's needs them, to be able to save the image later.
    content: Option<Archive>,
    /// Whether the node has the image itself.
    is_whole: bool,
}

pub(crate) async fn receive(engine: &Engine, name: &str, stream: BufReader<UnixStream>) -> io::Result<()> {
    let (mut from, mut answers) = tokio::io::split(stream);
    let steps = async {
        let digest = pushed_image::require_digest(name)?;
        // A node without Docker refuses at once, so that an upload can take another.
        let info: Value = at_work(&mut answers, engine.docker().get("/info")).await??;
        let is_classic = !info["DriverStatus"].to_string().contains("io.containerd.snapshotter");
        reply(&mut answers, Ok(Done {})).await?;
        let config = transfer::read_config(&mut from, digest).await?;
        let base = at_work(&mut answers, find_base(engine.docker(), name, &config, is_classic)).await??;
        reply(&mut answers, Ok(base.layers)).await?;
        if !base.is_whole {
            // containerd's store keeps the tag of an image whose layers it has refused.
            let unchecked = format!("{}incoming:{}", pushed_image::PREFIX, RandomState::new().hash_one(name));
            let loaded = at_work(&mut answers, async {
                let bytes = load(engine.docker(), &config, base, &unchecked, &mut from).await?;
                accept(engine, &unchecked, name).await.map(|()| bytes)
            })
            .await;
            // `remove_unused` takes what this leaves.
            let _ = engine.docker().delete(&format!("/images/{unchecked}")).await;
            let bytes = loaded??;
            tracing::info!("received {bytes} bytes of layers for {name}");
        }
        anyhow::Ok(Done {})
    };
    let result = steps.await.map_err(failed);
    reply(&mut answers, result).await
}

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
    let (mut layers, mut best) = (0, None);
    for Listed { id, repo_tags } in docker.get::<Vec<Listed>>("/images/json").await? {
        let is_unchecked = repo_tags
            .iter()
            .flatten()
            .any(|tag| tag.starts_with(pushed_image::PREFIX) && pushed_image::digest(tag).is_none());
        let image = inspect(docker, &id).await.ok().flatten().filter(|_| !is_unchecked);
        let shared = image.map_or(0, |image| config.shared_with(&image.root.layers));
        if shared > layers {
            (layers, best) = (shared, Some(id));
        }
    }
    let Some(id) = best.filter(|_| !is_classic) else {
        return Ok(Base {
            layers,
            ..Base::default()
        });
    };
    Ok(match save(docker, &id).await {
        Ok(archive) => Base {
            layers: config.shared_with(&archive.config.layers),
            content: Some(archive),
            is_whole: false,
        },
        Err(e) => {
            tracing::warn!("all layers of {name} must travel, since Docker cannot save {id}: {e:#}");
            Base::default()
        }
    })
}

/// Docker compares each layer with the digest in the config. Returns the bytes of the layers that came from the sender.
async fn load(
    docker: &Docker,
    config: &Config,
    mut base: Base,
    tag: &str,
    from: &mut (impl AsyncRead + Unpin),
) -> anyhow::Result<u64> {
    let (pipe, body) = tokio::io::duplex(256 << 10);
    let write = async {
        let (mut archive, mut received) = (LoadWriter(pipe), 0);
        for index in base.layers..config.layers.len() {
            let bytes = transfer::read_layer_length(from).await?;
            archive.layer(index, bytes, &mut *from).await?;
            received += bytes;
        }
        if let Some(own) = &mut base.content {
            for index in 0..base.layers {
                let (bytes, content) = own.layer(index)?;
                archive.layer(index, bytes, content).await?;
            }
        }
        archive.finish(config, tag).await.map(|()| received)
    };
    let mut loaded = std::pin::pin!(async {
        let mut lines = docker.post_pipe("/images/load?quiet=1", body).await?;
        while let Some(line) = lines.line().await? {
            let line: Value = serde_json::from_slice(&line).unwrap_or_default();
            let unpacking = line["stream"].as_str().filter(|text| text.starts_with("Error"));
            if let Some(why) = line["errorDetail"]["message"].as_str().or(unpacking) {
                bail!("Docker cannot load it: {}", why.trim());
            }
        }
        Ok(())
    });
    let written = tokio::select! {
        biased;
        written = write => written,
        early = &mut loaded => return early.and(Err(anyhow::anyhow!("Docker has not read the whole archive"))),
    };
    // A broken pipe means that Docker has given up, and its answer says why.
    if written
        .as_ref()
        .err()
        .is_none_or(|e| e.kind() == io::ErrorKind::BrokenPipe)
    {
        timeout(DOCKER_PATIENCE, loaded)
            .await
            .context("Docker does not finish loading it")??;
    }
    written.context("the transfer broke off")
}

async fn accept(engine: &Engine, unchecked: &str, name: &str) -> anyhow::Result<()> {
    engine
        .unstarted_container(unchecked)
        .await
        .context("Docker cannot use it")?;
    let (repository, tag) = name.rsplit_once(':').unwrap_or_default();
    let path = format!("/images/{unchecked}/tag?repo={}&tag={tag}", escape(repository));
    Ok(engine.docker().post(&path, &()).await?)
}
