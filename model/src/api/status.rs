//! The answers to `GET /v1/status`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::service_view::ServiceView;
use crate::{
    NodeId,
    api::{EncryptionView, IntentTransfers, KernelWrites, NamesStatus, NetworkView, NodeView},
    problem::{Problem, ProblemGroup, group_by_cause},
};

/// `GET /v1/status`: overview of the cluster and of this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Status {
    /// Id of this node; null: it is not in a cluster.
    pub me: Option<NodeId>,
    /// Id of the cluster, 32 hexadecimal digits.
    pub cluster: String,
    /// Newest revision that this node knows.
    pub revision: u64,
    /// Newest revision applied to this node's kernel.
    pub applied: u64,
    /// Id of the leader, if known.
    pub leader: Option<NodeId>,
    /// Whether every living node has applied `revision`; null: unknown, because no manager could be reached.
    pub converged: Option<bool>,
    /// Nodes of the cluster.
    pub nodes: Vec<NodeView>,
    /// Networks of the cluster.
    pub networks: Vec<NetworkView>,
    /// Services of the cluster.
    pub services: Vec<ServiceView>,
    /// How this node has received the cluster's configuration from managers since netd started.
    #[serde(default)]
    pub taken: IntentTransfers,
    /// Writes to this node's kernel.
    pub writes: KernelWrites,
    /// Data-path counters of this node that are not 0.
    pub counters: BTreeMap<String, u64>,
    /// Where this node answers DNS queries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub names: Option<NamesStatus>,
    /// This node's encrypted tunnels; absent while encryption is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionView>,
    /// Current problems on this node.
    pub problems: Vec<String>,
    /// All problems and warnings that this node knows: its own, the cluster's, and those of other nodes and of
    /// services.
    #[serde(default)]
    pub problem_details: Vec<Problem>,
}

impl Status {
    /// Returns all problems by their causes.
    pub fn problem_groups(&self) -> Vec<ProblemGroup> {
        group_by_cause(&self.problem_details)
    }
}

/// `GET /v1/status/summary`: the status at a size that a person reads.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StatusSummary {
    /// In a cluster of more than 1,000 backends, a service lists none if all its tasks serve all their ports.
    pub status: Status,
    /// The number of backends that are left out. `GET /v1/services` has them, in pages.
    pub omitted_backends: u64,
}
