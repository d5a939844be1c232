//! Sends a pushed image to another node, when netd requests it.
//!
//! Docker exports only whole images. So the archive goes to a temporary file first, from which the layers that
//! the receiver lacks are sent.

use std::{io, time::Duration};

use anyhow::Context;
use model::{ApiError, Code, api::Done, pushed_image};
use netd_images::{Archive, spool_file, transfer};
use tokio::{
    io::{AsyncWriteExt, BufReader, BufWriter},
    net::UnixStream,
};

use crate::{
    docker::{Docker, Method, escape, with_timeout},
    reply::reply,
};

/// How long Docker may be silent during an export or a load. Its classic image store sends nothing until it has
/// written the whole image to its disk.
pub(super) const DOCKER_IDLE_TIMEOUT: Duration = Duration::from_secs(1800);

pub(super) fn to_api_error(error: anyhow::Error) -> ApiError {
    ApiError::new(Code::Unavailable, format!("{error:#}"), "")
}

/// Exports an image to a temporary file, as `docker save` does.
pub(super) async fn export_image(docker: &Docker, image: &str) -> anyhow::Result<Archive> {
    const SPOOL_ERROR: &str = "cannot write the archive to /var/tmp or $TMPDIR";
    let mut file = BufWriter::with_capacity(1 << 20, tokio::fs::File::from_std(spool_file()?));

    let path = format!("/images/{}/get", escape(image));
    let mut archive = with_timeout(DOCKER_IDLE_TIMEOUT, docker.stream(Method::GET, &path, &[])).await?;
    while let Some(chunk) = with_timeout(DOCKER_IDLE_TIMEOUT, archive.chunk()).await? {
        file.write_all(&chunk).await.context(SPOOL_ERROR)?;
    }
    file.flush().await.context(SPOOL_ERROR)?;

    let file = file.into_inner().into_std().await;
    Ok(netd_sync::spawn_blocking(|| Archive::open(file)).await??)
}

/// Serves one transfer of the image `name`.
pub(crate) async fn send(docker: &Docker, name: &str, mut stream: BufReader<UnixStream>) -> io::Result<()> {
    let saved = async {
        pushed_image::require_digest(name)?;
        export_image(docker, name).await.map_err(to_api_error)
    };
    let mut archive = match transfer::with_keepalive(&mut stream, saved).await? {
        Ok(archive) => archive,
        Err(e) => return reply::<Done>(&mut stream, Err(e)).await,
    };
    reply(&mut stream, Ok(Done {})).await?;

    let (answers, to) = tokio::io::split(stream);
    let sent = transfer::send(&mut archive, BufReader::new(answers), to, |_, _| {}).await;
    sent.map(drop).map_err(io::Error::other)
}
