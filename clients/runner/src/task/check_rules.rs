//! Chooses a task's health check from the service's settings and the image's.
//!
//! A service has its check in netd's form ([`Health`]) or in Docker's ([`DockerHealth`]). In the latter, each
//! value may be left to the image's `HEALTHCHECK`.

use model::{
    api::Assignment,
    spec::{DockerHealth, Health, Probe},
};

/// The effective settings of a task's health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckRules {
    pub(crate) health: Health,
    /// Time between two probes in the start period. With 0, probes begin at once and back off.
    pub(crate) start_interval_ms: u64,
}

impl From<Health> for CheckRules {
    fn from(health: Health) -> CheckRules {
        CheckRules {
            health,
            start_interval_ms: 0,
        }
    }
}

impl CheckRules {
    /// Fills in Docker's defaults. Returns `None` if `settings` define no check.
    pub(crate) fn from_docker(settings: &DockerHealth) -> Option<CheckRules> {
        Some(CheckRules {
            health: settings.with_defaults()?,
            start_interval_ms: settings.start_interval_ms,
        })
    }

    fn to_docker(&self) -> DockerHealth {
        DockerHealth {
            command: match &self.health.probe {
                Probe::Command(words) => words.clone(),
                Probe::Http { .. } | Probe::Tcp { .. } => Vec::new(),
            },
            interval_ms: self.health.interval_ms,
            timeout_ms: self.health.timeout_ms,
            start_period_ms: self.health.start_period_ms,
            start_interval_ms: self.start_interval_ms,
            retries: self.health.retries,
        }
    }

    /// Returns the task's check, or `None` if it has none. A check in netd's form replaces the image's. Settings in
    /// Docker's form replace only the values that they give.
    pub(super) fn of_task(task: &Assignment, image: Option<&CheckRules>) -> Option<CheckRules> {
        match &task.docker_health {
            Some(overrides) => {
                let defaults = image.map(CheckRules::to_docker).unwrap_or_default();
                CheckRules::from_docker(&overrides.or(&defaults))
            }
            None => task.health.clone().map(CheckRules::from).or(image.cloned()),
        }
    }
}
