//! Sends a pushed image to another node, when netd requests it.
//!
//! Docker exports only whole images. So the layers that the receiver lacks come from the image's file, or from a
//! temporary one.

use std::io;

use anyhow::Context;
use model::{ApiError, Code, api::Done, pushed_image};
use netd_images::{Archive, spool_file, transfer};
use tokio::{io::BufReader, net::UnixStream};

use crate::{container::Engine, docker::Docker, image_store::streams::export_to, reply::reply};

pub(super) fn to_api_error(error: anyhow::Error) -> ApiError {
    ApiError::new(Code::Unavailable, format!("{error:#}"), "")
}

/// Exports an image to a temporary file.
pub(super) async fn export_image(docker: &Docker, image: &str) -> anyhow::Result<Archive> {
    let file = export_to(docker, image, spool_file()?).await;
    let file = file.context("cannot export it to /var/tmp or $TMPDIR")?;
    Ok(netd_support::sync::spawn_blocking(|| Archive::open(file)).await??)
}

/// Serves one transfer of the image `name`.
pub(crate) async fn send(engine: &Engine, name: &str, mut stream: BufReader<UnixStream>) -> io::Result<()> {
    let saved = async {
        pushed_image::require_digest(name)?;
        match engine.archives().open(name).await {
            Some(archive) => Ok(archive),
            None => export_image(engine.docker(), name).await.map_err(to_api_error),
        }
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
