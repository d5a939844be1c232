//! Versions and liveness of netd.

use serde::{Deserialize, Serialize};

/// Version of the API. The second number grows with each release that adds to `/v1`.
pub const API_VERSION: &str = "1.6";

/// Header of every answer: the release of netd.
pub const VERSION_HEADER: &str = "netd-version";

/// Header of every answer: [`API_VERSION`].
pub const API_VERSION_HEADER: &str = "netd-api-version";

/// `GET /v1/version`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Version {
    /// Release of this netd, as `MAJOR.MINOR.PATCH`.
    pub version: String,
    /// Version of its API, for example `1.1`.
    pub api: String,
    /// Names of the features that were added after API 1.0. A name never disappears.
    pub features: Vec<String>,
    /// The releases that the cluster's nodes report, each once. Some features wait for the oldest.
    pub cluster_versions: Vec<String>,
}

/// `GET /v1/healthz` and `GET /v1/readyz`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Liveness {
    /// `alive` or `ready`.
    pub status: String,
}
