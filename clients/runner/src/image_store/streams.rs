//! Streams images out of Docker and into it, as `docker save` and `docker load` do.

use std::{fs::File, io, time::Duration};

use anyhow::{Context, bail};
use netd_images::{Archive, Config, load::LoadWriter, transfer};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWriteExt, BufWriter, DuplexStream},
    time::timeout,
};

use crate::docker::{Docker, Method, escape, image_load_error, with_timeout};

/// How long Docker may be silent during an export or a load. Its classic image store sends nothing until it has
/// written the whole image to its disk.
const DOCKER_IDLE_TIMEOUT: Duration = Duration::from_secs(1800);

/// Capacity of the pipe that carries the archive to Docker.
const PIPE_BYTES: usize = 256 << 10;

/// The layers that this node has already.
#[derive(Default)]
pub(crate) struct Base {
    pub(crate) layers: usize,
    /// The classic store skips the files of known layers. containerd's needs them, to be able to save the image later.
    pub(crate) content: Option<Archive>,
    /// Whether the node has the image itself.
    pub(crate) is_whole: bool,
}

/// Writes an image to `file`, as `docker save` does.
pub(crate) async fn export_to(docker: &Docker, image: &str, file: File) -> anyhow::Result<File> {
    let mut file = BufWriter::with_capacity(1 << 20, tokio::fs::File::from_std(file));
    let path = format!("/images/{}/get", escape(image));
    let mut archive = with_timeout(DOCKER_IDLE_TIMEOUT, docker.stream(Method::GET, &path, &[])).await?;
    while let Some(chunk) = with_timeout(DOCKER_IDLE_TIMEOUT, archive.chunk()).await? {
        file.write_all(&chunk).await?;
    }
    file.flush().await?;
    Ok(file.into_inner().into_std().await)
}

/// Loads an image that this node has saved.
pub(super) async fn load_archive(docker: &Docker, archive: Archive, name: &str) -> anyhow::Result<()> {
    let config = archive.config.clone();
    let base = Base {
        layers: config.layers.len(),
        content: Some(archive),
        is_whole: false,
    };
    load(docker, &config, base, name, &mut tokio::io::empty())
        .await
        .map(drop)
}

/// Streams an archive of the received and the local layers into Docker, which compares each layer with the digest
/// in the config. Returns the size of the received layers.
pub(crate) async fn load(
    docker: &Docker,
    config: &Config,
    mut base: Base,
    tag: &str,
    from: &mut (impl AsyncRead + Unpin),
) -> anyhow::Result<u64> {
    let (pipe, body) = tokio::io::duplex(PIPE_BYTES);
    let write = async {
        let mut archive = LoadWriter(pipe);
        let mut received = 0;
        for index in base.layers..config.layers.len() {
            let bytes = transfer::read_layer_length(from).await?;
            archive.layer(index, bytes, &mut *from).await?;
            received += bytes;
        }
        if let Some(local) = &mut base.content {
            for index in 0..base.layers {
                let (bytes, content) = local.layer(index)?;
                archive.layer(index, bytes, content).await?;
            }
        }
        archive.finish(config, tag).await.map(|()| received)
    };

    let mut loaded = std::pin::pin!(post_archive(docker, body));
    let written = tokio::select! {
        biased;
        written = write => written,
        early = &mut loaded => return early.and(Err(anyhow::anyhow!("Docker has not read the whole archive"))),
    };

    let needs_verdict = match &written {
        Ok(_) => true,
        // A broken pipe means that Docker has given up, and its answer says why.
        Err(e) => e.kind() == io::ErrorKind::BrokenPipe,
    };
    if needs_verdict {
        timeout(DOCKER_IDLE_TIMEOUT, loaded)
            .await
            .context("Docker does not finish loading it")??;
    }
    written.context("the transfer broke off")
}

/// Posts an archive as `docker load` does, and waits for Docker's verdict.
async fn post_archive(docker: &Docker, archive: DuplexStream) -> anyhow::Result<()> {
    let mut lines = docker.post_pipe("/images/load?quiet=1", archive).await?;
    while let Some(line) = lines.line().await? {
        let line: Value = serde_json::from_slice(&line).unwrap_or_default();
        if let Some(why) = image_load_error(&line) {
            bail!("Docker cannot load it: {}", why.trim());
        }
    }
    Ok(())
}
