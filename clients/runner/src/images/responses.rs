//! Reads Docker's descriptions of images and containers.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::docker::{Docker, DockerError, escape};

/// An entry in the response to `GET /images/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ListedImage {
    pub(super) id: String,
    pub(super) repo_tags: Option<Vec<String>>,
}

/// The response to `GET /images/NAME/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Inspected {
    pub(super) os: String,
    pub(super) architecture: String,
    pub(super) size: u64,
    pub(super) created: String,
    pub(super) config: Value,
    #[serde(rename = "RootFS")]
    pub(super) root: Root,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Root {
    pub(super) layers: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Container {
    pub(super) image: String,
    #[serde(rename = "ImageID")]
    pub(super) image_id: String,
    pub(super) labels: Option<BTreeMap<String, String>>,
}

/// Returns `None` if Docker lacks the image.
pub(super) async fn inspect(docker: &Docker, image: &str) -> Result<Option<Inspected>, DockerError> {
    match docker.get(&format!("/images/{}/json", escape(image))).await {
        Err(e) if e.has_status(404) => Ok(None),
        answer => answer,
    }
}
