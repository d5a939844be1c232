//! Shows the health of tasks' containers in Docker's lists, inspections and events.
//!
//! netd-run performs these health checks, so dockerd knows nothing of their results.

use std::{thread, time::Duration};

use model::{
    api::{ContainerHealth, ContainerHealthStatus, ProbeRun},
    spec::Probe,
};
use netd_swarm::time;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::api::Api;

const WATCH_RETRY_DELAY: Duration = Duration::from_secs(5);
const NANOS_PER_MS: u64 = 1_000_000;

/// Starts a thread that watches netd-run's results, and records a `health_status` event for each change.
pub(crate) fn record_health_events(api: Api) {
    let runtime = Handle::current();
    thread::spawn(move || {
        let mut last_error = None;
        loop {
            let result = api
                .health
                .watch(|name, status| runtime.block_on(record_event(&api, name, status)));
            let error = result.err().map(|e| e.to_string());
            if error != last_error
                && let Some(error) = &error
            {
                tracing::warn!(
                    "no health events, since {} cannot be watched: {error}",
                    api.health.directory().display()
                );
            }
            last_error = error;
            thread::sleep(WATCH_RETRY_DELAY);
        }
    });
}

async fn record_event(api: &Api, name: &str, status: ContainerHealthStatus) {
    let action = match status {
        ContainerHealthStatus::Starting => return,
        ContainerHealthStatus::Healthy => "health_status: healthy",
        ContainerHealthStatus::Unhealthy => "health_status: unhealthy",
    };
    match super::inspect(api, name).await {
        Ok(container) => api.events.record_container_event(action, &container),
        Err(e) => tracing::debug!("no event {action:?} for {name}: {}", e.message),
    }
}

/// Returns Docker's word for the health of a container whose state is `state`, such as `paused`.
///
/// Docker calls a container unhealthy whenever it is not running, since it cannot be probed.
pub(super) fn status(state: &Value, health: &ContainerHealth) -> &'static str {
    match health.status {
        _ if state != "running" => "unhealthy",
        ContainerHealthStatus::Starting => "starting",
        ContainerHealthStatus::Healthy => "healthy",
        ContainerHealthStatus::Unhealthy => "unhealthy",
    }
}

/// Adds the health to an item of `GET /containers/json`.
pub(super) fn add_to_list_item(container: &mut Value, health: &ContainerHealth) {
    let status = status(&container["State"], health);
    if container["State"] == "running"
        && let Some(text) = container["Status"].as_str()
    {
        let prefix = if status == "starting" { "health: " } else { "" };
        container["Status"] = format!("{text} ({prefix}{status})").into();
    }
    // Lists have this field from Docker Engine 29 on.
    if let Some(summary) = container.get_mut("Health") {
        *summary = json!({"Status": status, "FailingStreak": health.failing_streak});
    }
}

/// Adds the health and the check's settings to the response of `GET /containers/ID/json`.
pub(super) fn add_to_inspection(container: &mut Value, health: &ContainerHealth) {
    container["State"]["Health"] = json!({
        "Status": status(&container["State"]["Status"], health),
        "FailingStreak": health.failing_streak,
        "Log": Vec::from_iter(health.log.iter().map(render_probe_run)),
    });
    if let Some(config) = render_healthcheck(health) {
        container["Config"]["Healthcheck"] = config;
    }
}

fn render_probe_run(run: &ProbeRun) -> Value {
    json!({
        "Start": time::format(run.start_ms),
        "End": time::format(run.end_ms),
        "ExitCode": run.exit_code,
        "Output": run.output,
    })
}

/// Returns `None` for netd's HTTP and TCP probes, which Docker cannot express.
fn render_healthcheck(health: &ContainerHealth) -> Option<Value> {
    let check = &health.check;
    let Probe::Command(words) = &check.probe else {
        return None;
    };
    let test = match words.as_slice() {
        [shell, flag, line] if shell == "/bin/sh" && flag == "-c" => json!(["CMD-SHELL", line]),
        words => json!([&["CMD".to_owned()], words].concat()),
    };

    let mut config = json!({"Test": test, "Retries": check.retries});
    for (key, ms) in [
        ("Interval", check.interval_ms),
        ("Timeout", check.timeout_ms),
        ("StartPeriod", check.start_period_ms),
        ("StartInterval", health.start_interval_ms),
    ] {
        if ms > 0 {
            config[key] = i64::try_from(ms.saturating_mul(NANOS_PER_MS))
                .unwrap_or(i64::MAX)
                .into();
        }
    }
    Some(config)
}
