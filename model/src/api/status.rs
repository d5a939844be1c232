//! The answers to `GET /v1/status`.

use std::collections::BTreeMap;

use netd_util::shell::Word;
use serde::{Deserialize, Serialize};

use super::service_view::ServiceView;
use crate::{
    NodeId,
    api::{EncryptionView, IntentTransfers, KernelWrites, NamesStatus, NetworkView, NodeHealth, NodeView},
    problem::{Cause, Problem, ProblemGroup, group_by_cause},
    reasons::v0_5,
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
    /// services. Only a release before 0.6 leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "schema", schemars(extend("x-since" = "0.6")))]
    pub problem_details: Option<Vec<Problem>>,
}

impl Status {
    /// Returns all problems by their causes, whichever release has answered.
    pub fn problem_groups(&self) -> Vec<ProblemGroup> {
        match &self.problem_details {
            Some(details) => group_by_cause(details),
            None => group_by_cause(&self.problems_from_lines()),
        }
    }

    /// Collects the problems from the fields that release 0.5 sends.
    fn problems_from_lines(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for line in &self.problems {
            let services = self.services.iter().map(|view| &view.name);
            problems.push(v0_5::decode_status_line(line, self.me, services));
        }

        for node in &self.nodes {
            if node.health == NodeHealth::Down {
                let name = &node.hostname;
                let down = Problem::new(
                    format!("{name} is down"),
                    format!("netctl node inspect {}", Word(&name)),
                );
                problems.push(
                    down.caused_by(Cause::NodeUnavailable { node: node.id })
                        .on_node(node.id),
                );
            }
            if !node.me {
                problems.extend(
                    node.problems
                        .iter()
                        .map(|line| v0_5::decode_line(line).on_node(node.id)),
                );
            }
        }

        for view in &self.services {
            problems.extend(view.why().map(|line| v0_5::decode_service_line(&view.name, &line)));
        }
        problems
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
