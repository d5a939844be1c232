//! Chooses a task's health check from the service's settings and the image's.

use model::{
    api::Assignment,
    spec::{DockerHealth, Health, Probe},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckRules {
    pub(crate) health: Health,
    /// Time between two probes in the start period; 0: they begin at once and slow down.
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

    /// netctl's check replaces the image's. Docker's settings replace only the values that they give.
    pub(super) fn of_task(task: &Assignment, image: Option<&CheckRules>) -> Option<CheckRules> {
        match &task.docker_health {
            Some(own) => CheckRules::from_docker(&own.or(&image.map(CheckRules::to_docker).unwrap_or_default())),
            None => task.health.clone().map(CheckRules::from).or(image.cloned()),
        }
    }
}
