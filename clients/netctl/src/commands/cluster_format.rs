//! Reads the cluster's format, and refuses a cluster that is too old for this netctl.
//!
//! netctl leaves it to the leader to protect data and access. The leader of such a cluster might not do so, and say
//! nothing.

use model::{ApiError, fields::ClusterFields, format};
use netd_client::Client;

use crate::CommandResult;

/// Returns fields that have the cluster's format, and otherwise their defaults. Fails if the cluster is too old.
pub(super) async fn fetch(netd: &Client) -> Result<ClusterFields, ApiError> {
    let view: model::api::UpgradeView = netd.get("/v1/cluster/upgrade").await?;
    format::read_reported(&view.format)
}

/// Fails if the cluster is too old. Call it before a change that relies on the leader's checks.
pub(super) async fn require_supported(netd: &Client) -> CommandResult {
    fetch(netd).await.map(drop)
}
