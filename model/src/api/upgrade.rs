//! The upgrade of a cluster to the next release.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `GET /v1/cluster/upgrade`. A `POST` there finishes the upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UpgradeView {
    /// Release of the node that answers, as `MAJOR.MINOR`.
    pub release: String,
    /// The oldest release that can read all that the cluster stores, as `MAJOR.MINOR`.
    pub format: String,
    /// Whether the cluster has the format of `release`. Until then, nodes can return to the release in `format`.
    pub finished: bool,
    /// Whether `format` is too old for `release`, so that the node changes nothing until an upgrade is finished.
    #[serde(default)]
    pub on_hold: bool,
    /// Why the upgrade cannot be finished yet: a sentence for each node that is older or does not answer.
    pub waits_for: Vec<String>,
    /// What can happen only because the upgrade is not finished, a clause for each protection that is missing.
    #[serde(default)]
    pub missing_protections: Vec<String>,
}

/// `GET /v1/cluster/upgrade/preview`: what finishing the upgrade without any choice would do.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UpgradePreview {
    /// A sentence for each service and node that will notice, with the label or flag that keeps its behaviour.
    pub notices: Vec<String>,
}

/// `POST /v1/cluster/upgrade`: finishes the upgrade, and gives the cluster the safe settings of a new one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FinishUpgrade {
    /// Other values for `volumes`, `worker-access`, `encryption` or `site-update-order`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub set: BTreeMap<String, String>,
}
