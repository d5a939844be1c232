//! Restart policy of tasks.

use serde::{Deserialize, Serialize};

/// Restart policy: whether, when and how often a task that ended is started again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct Restart {
    /// Ends after which the task is restarted. Default: any.
    pub condition: Condition,
    /// Delay before a restart, ms; 0 to a day. Default: 100. See the service's `restart_backoff`.
    pub delay_ms: u64,
    /// Most restarts within `window_ms`, 1 to 1,000. The service's `restart_scope` says what follows. Default: no limit.
    pub max_attempts: Option<u32>,
    /// Period in which `max_attempts` counts, ms. Default: 0, which counts all restarts.
    pub window_ms: u64,
}

impl Default for Restart {
    fn default() -> Self {
        Restart {
            condition: Condition::Any,
            delay_ms: 100,
            max_attempts: None,
            window_ms: 0,
        }
    }
}

/// Ends of a task's command after which it is restarted. The names are those of Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// Any end.
    Any,
    /// An exit status other than 0, or a signal.
    OnFailure,
    /// No end: the task is never restarted.
    None,
}
