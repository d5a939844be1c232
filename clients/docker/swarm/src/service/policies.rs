//! The policies of restarts, updates and health checks, in both directions.

use model::{
    PublishMode, ServiceSpec,
    spec::{DockerHealth, Mode, Order, PortList, Probe, Restart, RestartScope, RollingUpdate},
};

use super::{
    defaults::{self, MONITOR_NS, RESTART_DELAY_NS},
    wire::{Healthcheck, RestartPolicy, TaskTemplate, UpdateConfig, from_word, given, to_ms, to_ns, to_word},
};
use crate::{Error, Result};

// netd's limits. Swarm has none, and its users write large numbers to say "never".
const MAX_ATTEMPTS: u32 = 1000;
const MAX_MS: u64 = 24 * 3600 * 1000;

pub(super) fn restart_to_netd(policy: Option<RestartPolicy>) -> Result<Restart> {
    let policy = policy.unwrap_or_else(defaults::restart_policy);
    Ok(Restart {
        condition: from_word(&policy.condition, "invalid RestartCondition")?,
        delay_ms: to_ms(policy.delay.unwrap_or(RESTART_DELAY_NS)),
        max_attempts: given(u32::try_from(policy.max_attempts).unwrap_or(u32::MAX)),
        window_ms: policy.window.map_or(0, to_ms),
    })
}

/// netd accepts some of Swarm's policies only beside a named field. No other service gets one.
pub(super) fn allow_newer(spec: &mut ServiceSpec) {
    if spec.restart != cut(&spec.restart) {
        spec.fields.restart_scope = Some(RestartScope::Slot);
    }
    match spec.mode {
        _ if !starts_first_with_host_port(spec) => {}
        Mode::Replicated => spec.fields.move_order = Some(spec.update.order),
        // No node is ever free.
        Mode::Global => stop_first(spec),
    }
}

fn starts_first_with_host_port(spec: &ServiceSpec) -> bool {
    [spec.update.order, spec.rollback.order].contains(&Order::StartFirst)
        && PortList::of(spec).places().any(|port| port.mode == PublishMode::Host)
}

fn stop_first(spec: &mut ServiceSpec) {
    (spec.update.order, spec.rollback.order) = (Order::StopFirst, Order::StopFirst);
    spec.fields.move_order = None;
}

/// The policy within the limits that hold without `restart_scope`.
fn cut(restart: &Restart) -> Restart {
    Restart {
        condition: restart.condition,
        delay_ms: restart.delay_ms.min(MAX_MS),
        max_attempts: restart.max_attempts.filter(|n| *n <= MAX_ATTEMPTS),
        window_ms: restart.window_ms.min(MAX_MS),
    }
}

/// Whether Swarm replaces the tasks for a change that netd would apply to the running ones.
pub(super) fn need_new_tasks(before: &TaskTemplate, after: &TaskTemplate) -> bool {
    let parts = |task: &TaskTemplate| {
        let aliases = task.networks.iter().flat_map(|network| network.aliases.clone());
        (
            task.force_update,
            restart_to_netd(task.restart_policy.clone()).ok(),
            task.container_spec.healthcheck.clone().unwrap_or_default(),
            aliases.collect::<std::collections::BTreeSet<_>>(),
        )
    };
    parts(before) != parts(after)
}

pub(super) fn restart_to_swarm(restart: &Restart) -> Option<RestartPolicy> {
    let policy = RestartPolicy {
        condition: to_word(restart.condition),
        delay: Some(to_ns(restart.delay_ms)),
        max_attempts: restart.max_attempts.map_or(0, u64::from),
        window: given(to_ns(restart.window_ms)),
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
    update.watch_for(to_ms(given(config.monitor).unwrap_or(MONITOR_NS)));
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

/// The settings that the node completes with the image's.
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

/// Swarm has no form for netd's HTTP and TCP probes.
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
