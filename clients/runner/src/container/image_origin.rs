//! Tells an image that a registry has from one that was built, loaded or imported here.
//!
//! On Docker's classic store only the former has `RepoDigests`. On containerd's store every image has them, and a pull
//! or a push labels the image's *blobs*: its manifests, config and layers. Docker's API hides those labels, so `ctr`
//! reads them.
//!
//! BuildKit sets the same label on any image that a `FROM` names, though not on its layers. Where that leaves doubt,
//! the registry is asked whether it has the image's digest.

use std::{process::Stdio, time::Duration};

use anyhow::{Context as _, ensure};
use tokio::{process::Command, time::timeout};

use super::{
    engine::Engine,
    image::{Image, split_reference},
};
use crate::docker::with_timeout;

/// The prefix of that label. The registry's host follows it.
const SOURCE_LABEL: &str = "containerd.io/distribution.source.";
/// The prefix of the labels by which a blob names its parts. Builders go on with a number; a pull or a load goes on
/// with `m.N` for a manifest and `l.N` for a layer.
const PART_LABEL: &str = "containerd.io/gc.ref.content.";
/// An index names manifests, and those name layers.
const MAX_DEPTH: usize = 3;
const CTR_TIMEOUT: Duration = Duration::from_secs(3);
/// Leaves the check of a new service enough time to pin its image afterwards.
const REGISTRY_TIMEOUT: Duration = Duration::from_millis(1500);

/// What the labels of a blob say.
#[derive(Debug, Default)]
pub(super) struct Blob {
    has_source: bool,
    is_built_here: bool,
    /// Digests.
    parts: Vec<String>,
}

impl Blob {
    /// Reads a row of `ctr content ls`, which ends with the labels.
    pub(super) fn parse(row: &str) -> Blob {
        let mut blob = Blob::default();
        for (key, value) in row.split([',', ' ', '\t']).filter_map(|label| label.split_once('=')) {
            blob.has_source |= key.starts_with(SOURCE_LABEL);
            let part = key.strip_prefix(PART_LABEL).unwrap_or_default();
            let is_of_builder = part.parse::<u32>().is_ok();
            blob.is_built_here |= is_of_builder;
            if is_of_builder || part.starts_with("m.") || part.starts_with("l.") {
                blob.parts.push(value.to_owned());
            }
        }
        blob
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Origin {
    Local,
    /// A pull also leaves a layer without the label, if the node had it before.
    ProbablyLocal,
    /// A build that adds no layer to a pulled image looks the same.
    ProbablyPushed,
    Pulled,
}

impl Origin {
    /// `blobs` begins with the one whose digest is the image's id.
    fn of(blobs: &[Blob]) -> Origin {
        match blobs.first() {
            Some(root) if !root.has_source => Origin::Local,
            _ if blobs.iter().any(|blob| !blob.has_source) => Origin::ProbablyLocal,
            Some(root) if root.is_built_here => Origin::ProbablyPushed,
            _ => Origin::Pulled,
        }
    }
}

impl Engine {
    /// Whether this node has pulled or pushed `image`, its copy of `reference`. Returns `true` if containerd does not
    /// tell, so that tasks keep following their tag.
    pub(super) async fn is_from_registry(&self, image: &Image, reference: &str, auth: Option<&[u8]>) -> bool {
        let digests = image.repo_digests.as_deref().unwrap_or_default();
        // Only containerd's store takes the manifest's digest for the id.
        if !digests.iter().any(|digest| digest.ends_with(&image.id)) {
            return !digests.is_empty();
        }

        let guess = match self.read_blobs(&image.id).await.as_deref().map(Origin::of) {
            Ok(Origin::Local) => return false,
            Ok(Origin::Pulled) => return true,
            Ok(Origin::ProbablyLocal) => false,
            Ok(Origin::ProbablyPushed) => true,
            Err(e) => {
                tracing::warn!(
                    "cannot tell whether the image {:.19} was built here, so its registry is asked: {e:#}",
                    image.id
                );
                return true;
            }
        };

        let by_digest = format!("{}@{}", split_reference(reference).0, image.id);
        match with_timeout(REGISTRY_TIMEOUT, self.pin_digest(&by_digest, auth)).await {
            Ok(_) => true,
            Err(e) if e.has_status(404) => false,
            Err(_) => guess,
        }
    }

    /// Returns the blob `root`, followed by those of its direct and indirect parts that the node has.
    async fn read_blobs(&self, root: &str) -> anyhow::Result<Vec<Blob>> {
        let mut blobs = Vec::new();
        let mut digests = vec![root.to_owned()];
        for _ in 0..MAX_DEPTH {
            let level = self.list_blobs(&digests).await?;
            digests = level.iter().flat_map(|blob| blob.parts.clone()).collect();
            blobs.extend(level);

            // One blob without the label settles the origin.
            if digests.is_empty() || blobs.iter().any(|blob| !blob.has_source) {
                break;
            }
        }
        ensure!(!blobs.is_empty(), "containerd does not list it");
        Ok(blobs)
    }

    async fn list_blobs(&self, digests: &[String]) -> anyhow::Result<Vec<Blob>> {
        let containerd = self.info().await?.containerd;
        let namespace = containerd["Namespaces"]["Containers"].as_str().unwrap_or("moby");
        let mut ctr = Command::new("ctr");
        ctr.args(containerd["Address"].as_str().map(|path| format!("--address={path}")))
            .args(["--namespace", namespace, "content", "ls"])
            .args(digests.iter().map(|digest| format!("digest=={digest}")))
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
        let rows = table
            .lines()
            .filter(|row| digests.iter().any(|digest| row.starts_with(digest)));
        Ok(rows.map(Blob::parse).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_on_the_manifest_alone_proves_no_pull() {
        let source = "containerd.io/distribution.source.example.test=web";
        for (history, part, of_manifest, of_layer, expected) in [
            ("built", "1", "", "", Origin::Local),
            ("built, then named by FROM", "1", source, "", Origin::ProbablyLocal),
            ("loaded, then named by FROM", "l.0", source, "", Origin::ProbablyLocal),
            ("built, then pushed", "1", source, source, Origin::ProbablyPushed),
            ("pulled", "l.0", source, source, Origin::Pulled),
        ] {
            let manifest = Blob::parse(&format!(
                "sha256:aa\t696B\t2 seconds\t{PART_LABEL}{part}=sha256:bb,{of_manifest}"
            ));
            let layer = Blob::parse(&format!("sha256:bb\t1MB\t2 seconds\t{of_layer}"));
            assert_eq!(manifest.parts, ["sha256:bb"]);
            assert_eq!(Origin::of(&[manifest, layer]), expected, "{history}");
        }
    }
}
