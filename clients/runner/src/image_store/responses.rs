//! Reads Docker's descriptions of images and containers.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use crate::docker::{Docker, DockerError, escape};

/// An entry in the response to `GET /images/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct ListedImage {
    pub(crate) id: String,
    pub(crate) repo_tags: Option<Vec<String>>,
}

/// The response to `GET /images/NAME/json`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Inspected {
    pub(crate) os: String,
    pub(crate) architecture: String,
    pub(crate) size: u64,
    pub(crate) created: String,
    pub(crate) config: Value,
    #[serde(rename = "RootFS")]
    pub(crate) root: Root,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Root {
    pub(crate) layers: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Container {
    pub(crate) image: String,
    #[serde(rename = "ImageID")]
    pub(crate) image_id: String,
    pub(crate) labels: Option<BTreeMap<String, String>>,
}

/// Returns `None` if Docker lacks the image.
pub(crate) async fn inspect(docker: &Docker, image: &str) -> Result<Option<Inspected>, DockerError> {
    match docker.get(&format!("/images/{}/json", escape(image))).await {
        Err(e) if e.has_status(404) => Ok(None),
        answer => answer,
    }
}
