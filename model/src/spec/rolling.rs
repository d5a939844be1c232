//! Policy of rolling updates.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Default of [`RollingUpdate::monitor_ms`].
const MONITOR_MS: u64 = 5_000;
/// The time between batches, ms. A stored service may have it as its default, so it counts as no request.
const FORMER_MS: u64 = 1_000;

/// Policy for replacing a service's tasks after a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct RollingUpdate {
    /// Number of tasks replaced at a time; 0: all at once. Default: 1.
    pub parallelism: u32,
    /// Delay between two batches, ms; 0 to a day. Default: 0.
    pub delay_ms: u64,
    /// Whether old tasks stop before their successors start. Default: `stop-first`.
    pub order: Order,
    /// How long a new task is watched for failures after it is ready, ms; 0 to a day. Default: 5,000. With the default,
    /// tasks of later batches are watched for 1,000 ms before the next batch starts.
    pub monitor_ms: u64,
    /// Share of tasks that may fail before `failure_action` applies, in thousandths, 0 to 1,000. Default: 0.
    pub max_failure_permille: u16,
    /// Action after too many failures. Default: `pause`. A rollback that fails is always paused.
    pub failure_action: FailureAction,
}

impl Default for RollingUpdate {
    fn default() -> Self {
        RollingUpdate {
            parallelism: 1,
            delay_ms: 0,
            order: Order::StopFirst,
            monitor_ms: MONITOR_MS,
            max_failure_permille: 0,
            failure_action: FailureAction::Pause,
        }
    }
}

/// How long new tasks are watched after they are ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Monitor {
    /// For the first batch before the next one starts, and for every task before the update completes.
    pub whole: Duration,
    /// For a later batch before the next one starts.
    pub between: Duration,
}

impl RollingUpdate {
    /// Times for an update or, with `back`, for a rollback.
    ///
    /// Without a requested time, later batches are watched for only a second, since an update of 100 tasks would
    ///  otherwise take minutes longer. A rollback returns to proven tasks, so a second is always enough.
    pub fn monitor(&self, back: bool) -> Monitor {
        let monitor = |whole, between| Monitor {
            whole: Duration::from_millis(whole),
            between: Duration::from_millis(between),
        };
        match self.monitor_ms {
            MONITOR_MS | FORMER_MS if back => monitor(FORMER_MS, FORMER_MS),
            MONITOR_MS | FORMER_MS => monitor(MONITOR_MS, FORMER_MS),
            asked => monitor(asked, asked),
        }
    }

    /// Sets a requested time. A request for exactly the former default becomes 1 ms longer, since older specifications
    /// contain that default without a request.
    pub fn watch_for(&mut self, ms: u64) {
        self.monitor_ms = match ms {
            FORMER_MS => FORMER_MS + 1,
            _ => ms,
        };
    }
}

/// Whether a task's successor starts before the task stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Order {
    /// The old task is drained and stopped, then the new one starts.
    StopFirst,
    /// New tasks are ready before old ones are drained, so the number of ready tasks never falls below the replicas.
    StartFirst,
}

/// Action when too many new tasks fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    /// Pause the update and report the reason.
    Pause,
    /// Continue the update.
    Continue,
    /// Return all tasks to the previous specification.
    Rollback,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_tasks_are_watched_for_five_seconds_unless_somebody_asked_for_another_time() {
        let read = |monitor_ms, back| {
            let rules = RollingUpdate {
                monitor_ms,
                ..RollingUpdate::default()
            };
            let m = rules.monitor(back);
            (m.whole.as_millis(), m.between.as_millis())
        };
        for (ms, back, want) in [
            (RollingUpdate::default().monitor_ms, false, (5_000, 1_000)),
            // Older programs and stored services have this value, requested or not.
            (1_000, false, (5_000, 1_000)),
            (1_000, true, (1_000, 1_000)),
            (5_000, true, (1_000, 1_000)),
            (500, false, (500, 500)),
            (500, true, (500, 500)),
            (60_000, false, (60_000, 60_000)),
            (0, false, (0, 0)),
        ] {
            assert_eq!(read(ms, back), want, "{ms} {back}");
        }
        let mut asked = RollingUpdate::default();
        asked.watch_for(1_000);
        assert!(asked.monitor(false).whole < Duration::from_secs(2));
    }
}
