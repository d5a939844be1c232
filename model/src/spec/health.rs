//! Health checks. The node that runs a task executes them inside the task's namespace.

use serde::{Deserialize, Serialize};

/// Health check: decides when a task gets new flows, and when it is replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Health {
    /// Check to execute.
    pub probe: Probe,
    /// Time between two checks, ms; 100 to a day. Default: 5,000. Checks come faster before the first success, but
    /// failures count at most once an interval.
    #[serde(default = "Health::interval")]
    pub interval_ms: u64,
    /// Longest duration of a check, ms; 1 to a day. Default: 2,000. A check that takes longer is ended and counts as
    /// failed.
    #[serde(default = "Health::timeout")]
    pub timeout_ms: u64,
    /// Consecutive failures that make a task unhealthy, 1 to 100. Default: 3. An unhealthy task gets no new flows and
    /// is replaced.
    #[serde(default = "Health::retries")]
    pub retries: u32,
    /// Time after the start of a task in which failures do not count, ms. Default: 0. The task gets no new flows before
    /// the first success in any case.
    #[serde(default)]
    pub start_period_ms: u64,
}

impl Health {
    pub fn of(probe: Probe) -> Health {
        Health {
            probe,
            interval_ms: Health::interval(),
            timeout_ms: Health::timeout(),
            retries: Health::retries(),
            start_period_ms: 0,
        }
    }
    fn interval() -> u64 {
        5_000
    }
    fn timeout() -> u64 {
        2_000
    }
    fn retries() -> u32 {
        3
    }
}

/// The check itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Probe {
    /// HTTP `GET` on a port of the task. Succeeds with a status from 200 to 399.
    Http {
        /// Port, 1-65535.
        port: u16,
        /// Path, starts with `/`.
        path: String,
    },
    /// TCP connection to a port of the task. Succeeds when the connection is accepted.
    Tcp {
        /// Port, 1-65535.
        port: u16,
    },
    /// Command in the task's namespaces and environment. Succeeds with exit status 0.
    Command(Vec<String>),
}
