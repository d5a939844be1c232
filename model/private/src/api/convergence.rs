//! API responses that say whether all nodes have applied a *revision*, a numbered change of the cluster's state.
//!
//! These are copies of the frozen types in `released_model`, with further fields in [`NodeProgress`].

use released_model::NodeId;
use serde::{Deserialize, Serialize};

use super::MissingGuard;
use crate::reasons::v0_4;

/// `GET /v1/convergence?revision=N`: whether all nodes have applied a revision.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Convergence {
    /// Revision from the request.
    pub revision: u64,
    /// Whether every living node has applied it.
    pub converged: bool,
    /// Progress of each node.
    pub nodes: Vec<NodeProgress>,
}

/// How far a node has applied the cluster's configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeProgress {
    /// Id of the node.
    pub id: NodeId,
    /// Host name.
    pub hostname: String,
    /// Whether the node is alive. Dead nodes are listed, but `converged` does not depend on them.
    pub living: bool,
    /// Newest revision that it has applied.
    pub applied: u64,
    /// Changes that it could not apply.
    pub problems: Vec<String>,
    /// Reason for the data path that it uses; empty: not reported.
    #[serde(default)]
    pub datapath: String,
    /// Those of `problems` that the leader has found, and that the node cannot know itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.5")))]
    pub seen_by_leader: Vec<String>,
    /// Whether the node still serves although it is not `living`, for example because only its netd is stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.6")))]
    pub still_serves: bool,
    /// The guards that it has missed since it stopped `living`, unless its host is dead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.6")))]
    pub missing_guards: Vec<MissingGuard>,
    /// Set while a disk with netd's files is low on space.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.6")))]
    pub disk_warning: Option<String>,
}

impl NodeProgress {
    /// Says that the node lacks one of its `missing_guards`.
    pub fn describe_missing(&self, missing: &MissingGuard) -> String {
        format!(
            "{} may still serve without {}, since its netd applies no changes",
            self.hostname, missing.guard
        )
    }

    /// Says how to make up for the `missing_guards`.
    pub fn remedy(&self) -> String {
        format!("on {}, start or unlock netd, or shut that host down", self.hostname)
    }

    /// Returns the problems that the leader has found, whichever release the leader runs.
    pub fn leader_findings(&self) -> impl Iterator<Item = &String> {
        self.problems
            .iter()
            .filter(|problem| self.seen_by_leader.contains(problem) || v0_4::is_seen_by_leader(problem))
    }
}
