//! Publishes a task's health in the form that `docker ps` and `docker inspect` show.
//!
//! Docker does not know the health, because netd-run runs the checks. netd-docker-api reads it from a file.

use model::api::{ContainerHealth, ContainerHealthStatus, ProbeRun};

use super::slot::TaskSlot;
use crate::container::Engine;

/// The same number as Docker keeps.
const MAX_LOGGED_PROBES: usize = 5;

impl TaskSlot {
    /// Rewrites the container's health file if the health has changed. Call it after each event.
    /// `probed` is the probe whose result the task has just got, if any.
    pub(super) fn publish_health(&mut self, engine: &Engine, probed: Option<ProbeRun>) {
        let Some(container) = &mut self.container else {
            return;
        };

        let mut new = match (self.task.check_state(), container.health.clone()) {
            (Some(check), old) => Some(ContainerHealth {
                check: check.rules.health.clone(),
                start_interval_ms: check.rules.start_interval_ms,
                status: if check.has_passed {
                    ContainerHealthStatus::Healthy
                } else {
                    ContainerHealthStatus::Starting
                },
                failing_streak: check.failures,
                log: old.map(|old| old.log).unwrap_or_default(),
            }),
            (None, Some(old)) if self.task.is_unhealthy() => Some(ContainerHealth {
                status: ContainerHealthStatus::Unhealthy,
                failing_streak: old.check.retries,
                ..old
            }),
            // The service has dropped its check.
            (None, _) if self.task.is_up() => None,
            (None, old) => old,
        };

        if let Some(ContainerHealth { log, .. }) = &mut new {
            log.extend(probed);
            log.drain(..log.len().saturating_sub(MAX_LOGGED_PROBES));
        }

        if new != container.health {
            engine.write_health(&container.record.name, new.as_ref());
            container.health = new;
        }
    }
}
