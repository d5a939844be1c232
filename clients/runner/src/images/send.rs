//! Sends an image to another node.

use std::{io, time::Duration};

use anyhow::Context;
use model::{ApiError, Code, api::Done, pushed_image};
use netd_images::{Archive, spool_file, transfer};
use tokio::{
    io::{AsyncWriteExt, BufReader, BufWriter},
    net::UnixStream,
};

use crate::{
    docker::{Docker, Method, escape, within},
    reply::reply,
};

/// The classic store is silent until it has written the whole image to its disk.
pub(super) const DOCKER_PATIENCE: Duration = Duration::from_secs(1800);

pub(super) fn failed(error: anyhow::Error) -> ApiError {
    ApiError::new(Code::Unavailable, format!("{error:#}"), "")
}

pub(super) async fn save(docker: &Docker, image: &str) -> anyhow::Result<Archive> {
    const SPOOLING: &str = "cannot write the archive to /var/tmp or $TMPDIR";
    let mut file = BufWriter::with_capacity(1 << 20, tokio::fs::File::from_std(spool_file()?));
    let path = format!("/images/{}/get", escape(image));
    let mut archive = within(DOCKER_PATIENCE, docker.stream(Method::GET, &path, &[])).await?;
    while let Some(chunk) = within(DOCKER_PATIENCE, archive.chunk()).await? {
        file.write_all(&chunk).await.context(SPOOLING)?;
    }
    file.flush().await.context(SPOOLING)?;
    let file = file.into_inner().into_std().await;
    Ok(tokio::task::spawn_blocking(|| Archive::open(file)).await??)
}

pub(crate) async fn send(docker: &Docker, name: &str, mut stream: BufReader<UnixStream>) -> io::Result<()> {
    let saved = async {
        pushed_image::require_digest(name)?;
        save(docker, name).await.map_err(failed)
    };
    let mut archive = match transfer::at_work(&mut stream, saved).await? {
        Ok(archive) => archive,
        Err(e) => return reply::<Done>(&mut stream, Err(e)).await,
    };
    reply(&mut stream, Ok(Done {})).await?;
    let (answers, to) = tokio::io::split(stream);
    let sent = transfer::send(&mut archive, BufReader::new(answers), to, |_, _| {}).await;
    sent.map(drop).map_err(io::Error::other)
}
