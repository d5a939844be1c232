//! The response to a join, with the warnings that the released type has no room for.

use released_model::api::ClusterJoinAnswer;
use serde::{Deserialize, Serialize};

use crate::{problem::Problem, reasons::v0_5::optional_line};

/// The whole answer to `POST /v1/cluster/join`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterJoined {
    /// The new member.
    #[serde(flatten)]
    pub member: ClusterJoinAnswer,
    /// Set if the other nodes seem unable to reach this one.
    #[serde(default, with = "optional_line", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub warning: Option<Problem>,
    /// Set if this host talks to an outside machine in a network's subnet. The node works all the same.
    #[serde(default, with = "optional_line", skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub peer_warning: Option<Problem>,
}
