//! Keeps the health that Docker's clients see equal to that of the task.

use model::api::{ContainerHealth, ContainerHealthStatus, ProbeRun};

use super::slot::TaskSlot;
use crate::container::Engine;

/// Probes in the log, as in Docker.
const LOGGED: usize = 5;

impl TaskSlot {
    /// Call after each event. `probed` is a probe whose result the task has just got.
    pub(super) fn show_health(&mut self, engine: &Engine, probed: Option<ProbeRun>) {
        let Some(container) = &mut self.container else {
            return;
        };
        let mut new = match (self.task.check_state(), container.health.clone()) {
            (Some((rules, healthy, failures)), old) => Some(ContainerHealth {
                check: rules.health.clone(),
                start_interval_ms: rules.start_interval_ms,
                status: match healthy {
                    true => ContainerHealthStatus::Healthy,
                    false => ContainerHealthStatus::Starting,
                },
                failing_streak: failures,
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
            log.drain(..log.len().saturating_sub(LOGGED));
        }
        if new != container.health {
            engine.write_health(&container.record.name, new.as_ref());
            container.health = new;
        }
    }
}
