//! Converts a service's restart policy, update policy and health check between Swarm's form and netd's.
//!
//! An absent policy means Swarm's default, and a policy that equals this default is rendered as absent.

use std::collections::BTreeSet;

use model::{
    PublishMode, ServiceSpec,
    spec::{DockerHealth, Mode, Order, PortList, Probe, Restart, RestartScope, RollingUpdate},
};

use super::{
    defaults::{self, MONITOR_NS, RESTART_DELAY_NS},
    wire::{Healthcheck, RestartPolicy, TaskTemplate, UpdateConfig, from_word, non_default, to_ms, to_ns, to_word},
};
use crate::{Error, Result};

// netd's limits. Swarm has none, and its users write large numbers to say "never".
const MAX_ATTEMPTS: u32 = 1000;
const MAX_DURATION_MS: u64 = 24 * 3600 * 1000;

pub(super) fn restart_to_netd(policy: Option<RestartPolicy>) -> Result<Restart> {
    let policy = policy.unwrap_or_else(defaults::restart_policy);
    Ok(Restart {
        condition: from_word(&policy.condition, "invalid RestartCondition")?,
        delay_ms: to_ms(policy.delay.unwrap_or(RESTART_DELAY_NS)),
        max_attempts: non_default(u32::try_from(policy.max_attempts).unwrap_or(u32::MAX)),
        window_ms: policy.window.map_or(0, to_ms),
    })
}

/// Sets the extra fields without which netd refuses two policies that Swarm allows: a restart policy beyond netd's
/// limits, and start-first updates with a port in host mode. Other services do not get these fields.
pub(super) fn enable_swarm_policies(spec: &mut ServiceSpec) {
    if spec.restart != clamp_restart(&spec.restart) {
        spec.restart_scope = Some(RestartScope::Slot);
    }

    if starts_first_with_host_port(spec) {
        match spec.mode {
            Mode::Replicated => spec.move_order = Some(spec.update.order),
            // A global service holds the port on every node, so no new task could start first.
            Mode::Global => stop_first(spec),
        }
    }
}

fn starts_first_with_host_port(spec: &ServiceSpec) -> bool {
    [spec.update.order, spec.rollback.order].contains(&Order::StartFirst)
        && PortList::of(spec).places().any(|port| port.mode == PublishMode::Host)
}

fn stop_first(spec: &mut ServiceSpec) {
    spec.update.order = Order::StopFirst;
    spec.rollback.order = Order::StopFirst;
    spec.move_order = None;
}

/// Reduces a policy to the limits that apply without `restart_scope`.
fn clamp_restart(restart: &Restart) -> Restart {
    Restart {
        condition: restart.condition,
        delay_ms: restart.delay_ms.min(MAX_DURATION_MS),
        max_attempts: restart.max_attempts.filter(|attempts| *attempts <= MAX_ATTEMPTS),
        window_ms: restart.window_ms.min(MAX_DURATION_MS),
    }
}

/// Whether Swarm replaces the tasks for a change that netd would apply to the running ones.
pub(super) fn need_new_tasks(before: &TaskTemplate, after: &TaskTemplate) -> bool {
    ReplacingSettings::of(before) != ReplacingSettings::of(after)
}

/// The settings that [`need_new_tasks`] compares.
#[derive(PartialEq)]
struct ReplacingSettings {
    force_update: u64,
    restart: Option<Restart>,
    healthcheck: Healthcheck,
    aliases: BTreeSet<String>,
}

impl ReplacingSettings {
    fn of(task: &TaskTemplate) -> Self {
        Self {
            force_update: task.force_update,
            restart: restart_to_netd(task.restart_policy.clone()).ok(),
            healthcheck: task.container_spec.healthcheck.clone().unwrap_or_default(),
            aliases: task
                .networks
                .iter()
                .flat_map(|network| network.aliases.clone())
                .collect(),
        }
    }
}

pub(super) fn restart_to_swarm(restart: &Restart) -> Option<RestartPolicy> {
    let policy = RestartPolicy {
        condition: to_word(restart.condition),
        delay: Some(to_ns(restart.delay_ms)),
        max_attempts: restart.max_attempts.map_or(0, u64::from),
        window: non_default(to_ns(restart.window_ms)),
    };
    (policy != defaults::restart_policy()).then_some(policy)
}

pub(super) fn update_to_netd(config: Option<UpdateConfig>) -> Result<RollingUpdate> {
    let config = config.unwrap_or_else(defaults::update_config);
    let mut update = RollingUpdate {
        parallelism: config.parallelism,
        delay_ms: to_ms(config.delay),
        order: from_word(&config.order, "unrecognized update order")?,
        max_failure_permille: (config.max_failure_ratio * 1000.0).round() as u16,
        failure_action: from_word(&config.failure_action, "unrecognized update failure action")?,
        ..RollingUpdate::default()
    };
    update.watch_for(to_ms(non_default(config.monitor).unwrap_or(MONITOR_NS)));
    Ok(update)
}

pub(super) fn update_to_swarm(update: &RollingUpdate) -> Option<UpdateConfig> {
    let config = UpdateConfig {
        parallelism: update.parallelism,
        delay: to_ns(update.delay_ms),
        failure_action: to_word(update.failure_action),
        monitor: to_ns(update.monitor_ms),
        max_failure_ratio: f64::from(update.max_failure_permille) / 1000.0,
        order: to_word(update.order),
    };
    (config != defaults::update_config()).then_some(config)
}

pub(super) fn health_to_netd(check: Healthcheck, spec: &mut ServiceSpec) -> Result<()> {
    spec.run_mut().no_healthcheck = check.test.first().is_some_and(|kind| kind == "NONE");
    spec.health = docker_health(&check)?.standalone();
    Ok(())
}

/// Converts a health check. The node later fills the unset fields from the image's `HEALTHCHECK`.
pub(super) fn docker_health(check: &Healthcheck) -> Result<DockerHealth> {
    let mut words = check.test.iter().cloned();
    let command = match words.next().as_deref() {
        None => Vec::new(),
        Some("NONE") => return Ok(DockerHealth::default()),
        Some("CMD") => words.collect(),
        Some("CMD-SHELL") => ["/bin/sh".into(), "-c".into()].into_iter().chain(words).collect(),
        Some(other) => {
            let text = format!("the health check begins with {other:?}; use CMD, CMD-SHELL or NONE");
            return Err(Error::invalid_argument(text));
        }
    };
    if command.is_empty() && !check.test.is_empty() {
        return Err(Error::invalid_argument("the health check has no command after CMD"));
    }

    Ok(DockerHealth {
        command,
        interval_ms: to_ms(check.interval),
        timeout_ms: to_ms(check.timeout),
        start_period_ms: to_ms(check.start_period),
        start_interval_ms: to_ms(check.start_interval),
        retries: check.retries,
    })
}

/// Converts the health check back. Returns `None` for netd's HTTP and TCP probes, which Swarm cannot express.
pub(super) fn health_to_swarm(spec: &ServiceSpec) -> Option<Healthcheck> {
    let Some(health) = &spec.health else {
        let disabled = Healthcheck {
            test: vec!["NONE".into()],
            ..Healthcheck::default()
        };
        return spec.run().no_healthcheck.then_some(disabled);
    };
    let Probe::Command(words) = &health.probe else {
        return None;
    };

    Some(Healthcheck {
        test: match words.as_slice() {
            [shell, flag, line] if shell == "/bin/sh" && flag == "-c" => vec!["CMD-SHELL".into(), line.clone()],
            words => [&["CMD".to_owned()], words].concat(),
        },
        interval: to_ns(health.interval_ms),
        timeout: to_ns(health.timeout_ms),
        start_period: to_ns(health.start_period_ms),
        start_interval: 0,
        retries: health.retries,
    })
}
