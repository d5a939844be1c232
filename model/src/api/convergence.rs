//! API responses that say whether all nodes have applied a *revision*, a numbered change of the cluster's state.

use serde::{Deserialize, Serialize};

use super::MissingGuard;
use crate::{NodeId, problem::Problem};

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
    pub seen_by_leader: Vec<String>,
    /// Whether the node still serves although it is not `living`, for example because only its netd is stopped.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub still_serves: bool,
    /// The guards that it has missed since it stopped `living`, unless its host is dead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_guards: Vec<MissingGuard>,
    /// `problems` as values, and the node's warnings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problem_details: Vec<Problem>,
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

    /// Returns the problems that the leader has found.
    pub fn leader_findings(&self) -> Vec<Problem> {
        let mut problems = self.problem_details.clone();
        problems.retain(|problem| self.seen_by_leader.contains(&problem.to_string()));
        problems
    }
}
