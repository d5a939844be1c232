//! API types for troubleshooting: verdicts, outages and the log level.
//!
//! A *verdict* is one node's judgement of whether another can serve traffic; see [`crate::verdict`]. An *outage*
//! means that a host is up, but its netd or its task runner is not available.

use serde::{Deserialize, Serialize};

/// Answer to `GET /v1/nodes/{id}/verdict`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VerdictView {
    /// Host name of the node that judges.
    pub seen_from: String,
    /// Whether that node sends new connections there.
    pub serves: bool,
    /// What it finds against the node, such as `hung` or `stale_view`. Later releases may add words.
    pub findings: Vec<String>,
    /// Seconds since the findings last changed, or since the judging netd started.
    pub age_s: u64,
    /// The observations behind them.
    pub evidence: Vec<Evidence>,
}

/// One observation about a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Evidence {
    /// `daemon`, `runner`, `engine`, `disk`, `view`, `tunnel` or `tasks`.
    pub subject: String,
    /// For people.
    pub observed: String,
    /// Seconds since then.
    pub age_s: u64,
}

/// `GET` and `PUT /v1/log-level`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LogLevel {
    /// As `log.level` in the configuration: `debug`, or `info,netd::decisions=debug`.
    pub level: String,
}

/// An item of `GET /v1/cluster/outages`: a node whose host is up, and that can start no task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeOutage {
    /// Id of the node.
    pub node: crate::NodeId,
    /// The daemon that it lacks.
    pub cause: crate::Outage,
}
