//! A health check in Docker's sense, which the image completes.

use serde::{Deserialize, Serialize};

use super::{Health, Probe, ServiceSpec};

/// The annotation that stores it, beside the check that [`DockerHealth::standalone`] gives.
const ANNOTATION: &str = "docker.health";
/// Docker's default of both the interval and the timeout.
const DEFAULT_MS: u64 = 30_000;
const DEFAULT_RETRIES: u32 = 3;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// Docker's settings of a health check. An empty or zero one comes from the image, or else is Docker's default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DockerHealth {
    /// Command and arguments.
    pub command: Vec<String>,
    /// Time between two checks, ms.
    pub interval_ms: u64,
    /// Longest duration of a check, ms.
    pub timeout_ms: u64,
    /// Time after the start in which failures do not count, ms.
    pub start_period_ms: u64,
    /// Time between two checks in the start period, ms.
    pub start_interval_ms: u64,
    /// Consecutive failures that make a task unhealthy.
    pub retries: u32,
}

impl DockerHealth {
    /// A service's settings, unless a client that does not know them has changed its check since.
    pub fn of(spec: &ServiceSpec) -> Option<DockerHealth> {
        let stored: DockerHealth = serde_json::from_str(spec.annotations.get(ANNOTATION)?).ok()?;
        (stored.standalone() == spec.health && !spec.run().no_healthcheck).then_some(stored)
    }

    /// Keeps these settings with a service. Its `health` must be [`DockerHealth::standalone`].
    pub fn store(&self, spec: &mut ServiceSpec) {
        match serde_json::to_string(self) {
            Ok(text) if *self != DockerHealth::default() => spec.annotations.insert(ANNOTATION.into(), text),
            _ => spec.annotations.remove(ANNOTATION),
        };
    }

    /// Takes each unset value from `image`.
    pub fn or(&self, image: &DockerHealth) -> DockerHealth {
        DockerHealth {
            command: set_or(&self.command, &image.command),
            interval_ms: set_or(&self.interval_ms, &image.interval_ms),
            timeout_ms: set_or(&self.timeout_ms, &image.timeout_ms),
            start_period_ms: set_or(&self.start_period_ms, &image.start_period_ms),
            start_interval_ms: set_or(&self.start_interval_ms, &image.start_interval_ms),
            retries: set_or(&self.retries, &image.retries),
        }
    }

    /// The check with Docker's defaults; `None` without a command.
    pub fn with_defaults(&self) -> Option<Health> {
        (!self.command.is_empty()).then(|| Health {
            probe: Probe::Command(self.command.clone()),
            interval_ms: set_or(&self.interval_ms, &DEFAULT_MS),
            timeout_ms: set_or(&self.timeout_ms, &DEFAULT_MS),
            retries: set_or(&self.retries, &DEFAULT_RETRIES),
            start_period_ms: self.start_period_ms,
        })
    }

    /// The nearest check that a specification can hold: without the image, and within the ranges of [`Health`].
    pub fn standalone(&self) -> Option<Health> {
        self.with_defaults().map(|check| Health {
            interval_ms: check.interval_ms.clamp(100, DAY_MS),
            timeout_ms: check.timeout_ms.min(DAY_MS),
            retries: check.retries.min(100),
            start_period_ms: check.start_period_ms.min(DAY_MS),
            probe: check.probe,
        })
    }
}

fn set_or<T: Clone + Default + PartialEq>(own: &T, other: &T) -> T {
    if *own == T::default() { other } else { own }.clone()
}
