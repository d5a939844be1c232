//! The upgrade of a cluster to the next release.

use serde::{Deserialize, Serialize};

/// `GET /v1/cluster/upgrade`. A `POST` there finishes the upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UpgradeView {
    /// Release of the node that answers, such as `0.4`.
    pub release: String,
    /// The oldest release that can read all that the cluster stores, such as `0.3`.
    pub format: String,
    /// Whether the cluster has the format of `release`. Until then, nodes can return to the release in `format`.
    pub finished: bool,
    /// Why the upgrade cannot be finished yet: a sentence for each node that is older or does not answer.
    pub waits_for: Vec<String>,
}
