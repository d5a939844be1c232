//! The health of tasks in Docker's forms.

use std::{thread, time::Duration};

use model::{
    api::{ContainerHealth, ContainerHealthStatus, ProbeRun},
    spec::Probe,
};
use netd_swarm::time;
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::api::Api;

const WATCH_AGAIN: Duration = Duration::from_secs(5);

/// Starts a thread that makes the events `health_status`.
pub(crate) fn record_health_events(api: Api) {
    let runtime = Handle::current();
    thread::spawn(move || {
        let mut last_error = String::new();
        loop {
            let changed = |name: &str, status| runtime.block_on(record_event(&api, name, status));
            let error = api
                .health
                .watch(changed)
                .err()
                .map(|e| e.to_string())
                .unwrap_or_default();
            if !error.is_empty() && error != last_error {
                tracing::warn!(
                    "no health events, since {} cannot be watched: {error}",
                    api.health.folder().display()
                );
            }
            last_error = error;
            thread::sleep(WATCH_AGAIN);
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
        Ok(container) => api.events.record_of_container(action, &container),
        Err(e) => tracing::debug!("no event {action:?} for {name}: {}", e.message),
    }
}

/// Docker calls every container unhealthy that it does not probe. `state` is the container's, such as `paused`.
pub(super) fn status(state: &Value, health: &ContainerHealth) -> &'static str {
    match health.status {
        _ if state != "running" => "unhealthy",
        ContainerHealthStatus::Starting => "starting",
        ContainerHealthStatus::Healthy => "healthy",
        ContainerHealthStatus::Unhealthy => "unhealthy",
    }
}

pub(super) fn show_listed(container: &mut Value, health: &ContainerHealth) {
    let status = status(&container["State"], health);
    if let Some(text) = container["Status"].as_str().filter(|_| container["State"] == "running") {
        let prefix = if status == "starting" { "health: " } else { "" };
        container["Status"] = format!("{text} ({prefix}{status})").into();
    }
    // Engine 29 has it.
    if let Some(summary) = container.get_mut("Health") {
        *summary = json!({"Status": status, "FailingStreak": health.failing_streak});
    }
}

pub(super) fn show_inspected(container: &mut Value, health: &ContainerHealth) {
    let entry = |run: &ProbeRun| {
        let (start, end) = (time::format(run.start_ms), time::format(run.end_ms));
        json!({"Start": start, "End": end, "ExitCode": run.exit_code, "Output": run.output})
    };
    container["State"]["Health"] = json!({
        "Status": status(&container["State"]["Status"], health),
        "FailingStreak": health.failing_streak,
        "Log": Vec::from_iter(health.log.iter().map(entry)),
    });
    // Docker has no form for netd's HTTP and TCP probes.
    let (check, Probe::Command(words)) = (&health.check, &health.check.probe) else {
        return;
    };
    let test = match words.as_slice() {
        [shell, flag, line] if shell == "/bin/sh" && flag == "-c" => json!(["CMD-SHELL", line]),
        words => json!([&["CMD".to_owned()], words].concat()),
    };
    let mut config = json!({"Test": test, "Retries": check.retries});
    for (key, ms) in [
        ("Interval", check.interval_ms),
        ("Timeout", check.timeout_ms),
        ("StartPeriod", health.check.start_period_ms),
        ("StartInterval", health.start_interval_ms),
    ] {
        if ms > 0 {
            config[key] = i64::try_from(ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX).into();
        }
    }
    container["Config"]["Healthcheck"] = config;
}
