//! API types for *pushed* images, which the cluster stores on its own nodes instead of in a registry.
//!
//! `netctl image push` uploads an image ([`ImagePush`]), and waits until the leader has replicated it
//! ([`ImageCopies`]). Each node reports what it has as [`NodeImages`], and [`ImageList`] merges those reports.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Name;

/// The value of the header `Upgrade` for `POST /v1/images/upload`.
pub const IMAGE_PROTOCOL: &str = "netd-image";

/// An image to upload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ImagePush {
    /// `netd.invalid/NAME:DIGEST`, with the SHA-256 of the image's config.
    pub name: String,
    /// Such as `linux/arm64`.
    pub platform: String,
}

/// Answer to `POST /v1/images/copies`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ImageCopies {
    /// Host names of the nodes that have the image.
    pub nodes: Vec<String>,
    /// Whether two nodes have it, or the only one that can run it.
    pub complete: bool,
    /// The copies under way, for people.
    pub progress: Vec<String>,
    /// Why no further copy can be made now.
    pub problem: Option<String>,
}

/// Answer to `GET /v1/images/local`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeImages {
    /// Whether the host has a Docker engine.
    pub has_docker: bool,
    /// The pushed images, by name.
    pub pushed: BTreeMap<String, ImageFacts>,
    /// By service, a checksum of each image that its containers run under a mere tag.
    pub running: BTreeMap<String, BTreeSet<String>>,
}

/// An image as Docker describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ImageFacts {
    /// Such as `linux/arm64`.
    pub platform: String,
    /// Its size, shared layers included.
    pub bytes: u64,
    /// When it was built (RFC 3339).
    pub created: String,
}

/// Answer to `GET /v1/images`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ImageList {
    /// The pushed images that a node has or a service names.
    pub images: Vec<ImageView>,
    /// A sentence for each node that gave no answer.
    pub gaps: Vec<String>,
}

/// A pushed image.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ImageView {
    /// `netd.invalid/NAME:DIGEST`.
    pub name: String,
    /// Null if no node has it.
    pub facts: Option<ImageFacts>,
    /// Host names of the nodes that have it.
    pub nodes: Vec<String>,
    /// The services that run it, or would after a rollback.
    pub services: BTreeSet<Name>,
}
