//! Tells an image that a registry has from one that was built, loaded or imported here.
//!
//! On Docker's classic store only the former has `RepoDigests`. On containerd's store every image has them, and a label
//! of the manifest records a pull or a push. Docker's API hides that label before engine 29.2, so `ctr` reads it.

use std::{process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use tokio::{process::Command, time::timeout};

use super::{engine::Engine, image::Image};

/// The prefix of that label. The registry's host follows it.
const SOURCE_LABEL: &str = "containerd.io/distribution.source.";
const CTR_TIMEOUT: Duration = Duration::from_secs(3);

impl Engine {
    /// Whether this node has pulled or pushed the image. Returns `true` if that is unknown, so that tasks keep
    /// following their tag.
    pub(super) async fn is_from_registry(&self, image: &Image) -> bool {
        let digests = image.repo_digests.as_deref().unwrap_or_default();
        // Only containerd's store takes the manifest's digest for the id.
        if !digests.iter().any(|digest| digest.ends_with(&image.id)) {
            return !digests.is_empty();
        }

        self.has_source_label(&image.id).await.unwrap_or_else(|e| {
            tracing::warn!(
                "cannot tell whether the image {:.19} was built here, so its registry is asked: {e:#}",
                image.id
            );
            true
        })
    }

    /// Asks containerd whether the manifest with this digest has a [`SOURCE_LABEL`].
    async fn has_source_label(&self, digest: &str) -> anyhow::Result<bool> {
        let containerd = self.info().await?.containerd;
        let namespace = containerd["Namespaces"]["Containers"].as_str().unwrap_or("moby");
        let mut ctr = Command::new("ctr");
        ctr.args(containerd["Address"].as_str().map(|path| format!("--address={path}")))
            .args(["--namespace", namespace, "content", "ls", &format!("digest=={digest}")])
            .stdin(Stdio::null())
            .kill_on_drop(true);

        let output = timeout(CTR_TIMEOUT, ctr.output())
            .await
            .context("containerd does not answer")?;
        let output = output.context("cannot execute containerd's program ctr")?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr).trim()
        );

        let table = String::from_utf8_lossy(&output.stdout);
        let row = table.lines().find(|row| row.starts_with(digest));
        Ok(row.context("containerd does not list it")?.contains(SOURCE_LABEL))
    }
}
