//! API types for network policy, which decides which services may connect to which.
//!
//! A *rule* allows connections. A *mode* ([`PolicyMode`]) on a network or service says how traffic without a rule
//! is treated. Nodes count the traffic between each two parties as an *edge*, and report a *gap* where their
//! counts may be incomplete.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{Name, spec::PolicyMode};

/// Answer to `GET /v1/policy`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyView {
    /// All rules.
    pub rules: Vec<PolicyRule>,
    /// The networks with a mode.
    pub networks: BTreeMap<Name, PolicyModes>,
    /// The services with a mode of their own.
    pub services: BTreeMap<Name, PolicyModes>,
    /// The traffic that the nodes have seen at endpoints with a mode.
    pub edges: Vec<PolicyEdge>,
    /// Reasons why `edges` may lack traffic.
    pub gaps: Vec<String>,
    /// The first of `gaps` that says that a node cannot enforce the rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_enforce: Option<String>,
    /// The shortest time for which a node has counted, in seconds; null: none counts.
    pub counted_s: Option<u64>,
    /// Ways around the rules.
    pub warnings: Vec<String>,
}

/// A rule that allows connections.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyRule {
    /// `FROM TO[:PORTS]`.
    pub rule: String,
    /// `netctl`, `label of SERVICE` or `https of SERVICE`.
    pub origin: String,
    /// The connections that it has allowed.
    pub hits: u64,
    /// Why it allows nothing now.
    pub problem: Option<String>,
    /// Why connections to its server pass without it, too.
    #[serde(default)]
    pub unenforced: Option<String>,
}

/// Modes. As the body of `POST /v1/networks/{name}/policy`, null keeps a mode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct PolicyModes {
    /// For connections to the endpoints.
    pub policy_in: Option<PolicyMode>,
    /// For their own connections.
    pub policy_out: Option<PolicyMode>,
}

/// The traffic from one party to some ports of another.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyEdge {
    /// A service, an address, `network:NAME`, `nodes` or `outside`.
    pub from: String,
    /// The same for the destination.
    pub to: String,
    /// Such as `5432`, `53/udp` or `icmp`; empty: any.
    pub ports: String,
    /// The networks on which it was seen.
    pub networks: BTreeSet<Name>,
    /// The rule that allows it, or `published`; null: none does.
    pub rule: Option<String>,
    /// The rule that it lacks.
    pub missing: Option<String>,
    /// Whether a new connection would be denied now.
    pub blocked: bool,
    /// Connections that the clients' nodes let pass.
    pub passed_out: u64,
    /// Connections that the servers' nodes let pass.
    pub passed_in: u64,
    /// Packets that the clients' nodes denied.
    pub denied_out: u64,
    /// Packets that the servers' nodes denied.
    pub denied_in: u64,
    /// Seconds since it was last counted.
    pub idle_s: u64,
}

impl PolicyEdge {
    /// Returns the number of connections. This is no sum, since both ends may have counted the same ones.
    pub fn connections(&self) -> u64 {
        self.passed_in.max(self.passed_out)
    }

    /// The denied packets, by the reason that `flows --drops` and the metrics give.
    pub fn denials(&self) -> impl Iterator<Item = (&'static str, u64)> {
        [("policy_in", self.denied_in), ("policy_out", self.denied_out)]
            .into_iter()
            .filter(|(_, packets)| *packets > 0)
    }
}

/// Answer to `GET /v1/policy/local`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePolicy {
    /// The traffic of this node's endpoints.
    pub edges: Vec<PolicyEdge>,
    /// Reasons why `edges` may lack traffic.
    pub gaps: Vec<String>,
    /// The first of `gaps` that says that a node cannot enforce the rules.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cannot_enforce: Option<String>,
    /// For how many seconds it has counted; null: it does not count.
    pub counted_s: Option<u64>,
}

/// Body of `POST /v1/policy/rules`. Each rule is `FROM TO[:PORTS]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct PolicyChange {
    /// Rules to add.
    pub add: Vec<String>,
    /// Rules to remove. Each must exist.
    pub remove: Vec<String>,
}

/// Body of `POST /v1/policy/check`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PolicyQuestion {
    /// A service, an address, `nodes` or `outside`.
    pub from: String,
    /// The same, with one port: `db:5432`, `dns:53/udp` or `db/icmp`.
    pub to: String,
}

/// Answer to `POST /v1/policy/check`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PolicyAnswer {
    /// Whether the connection would pass.
    pub passes: bool,
    /// The reason, in words.
    pub why: String,
    /// The rule that it lacks, if one would help.
    pub missing: Option<String>,
}
