//! The health of tasks in Docker's forms. netd-run runs the checks, and keeps their results in files.

use std::{collections::BTreeMap, fs, os::unix::fs::DirBuilderExt, path::Path, sync::Arc, thread, time::Duration};

use model::{
    api::{ContainerHealth, ContainerHealthStatus, ProbeRun, container_health_folder},
    spec::Probe,
};
use netd_swarm::time;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use crate::{api::Api, networks::containers::TASK_LABEL};

const WATCH_AGAIN: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct HealthFiles(Arc<Path>);

impl HealthFiles {
    pub(crate) fn beside(netd_socket: &Path) -> HealthFiles {
        HealthFiles(container_health_folder(netd_socket.parent().unwrap_or(netd_socket)).into())
    }

    /// Takes a container's name and labels as dockerd gives them.
    pub(super) fn of(&self, name: &Value, labels: &Value) -> Option<ContainerHealth> {
        let name = name.as_str()?.strip_prefix('/').filter(|name| !name.contains('/'))?;
        labels[TASK_LABEL].as_str().and_then(|_| self.read(name))
    }

    fn read(&self, name: &str) -> Option<ContainerHealth> {
        serde_json::from_slice(&fs::read(self.0.join(name)).ok()?).ok()
    }

    /// Starts a thread that makes the events `health_status`.
    pub(crate) fn record_events(api: Api) {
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
                        api.health.0.display()
                    );
                }
                last_error = error;
                thread::sleep(WATCH_AGAIN);
            }
        });
    }

    /// Returns when the folder is gone.
    fn watch(&self, changed: impl Fn(&str, ContainerHealthStatus)) -> std::io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC)?;
        inotify.add_watch(&*self.0, AddWatchFlags::IN_MOVED_TO | AddWatchFlags::IN_DELETE)?;
        let names = fs::read_dir(&self.0)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut known: BTreeMap<_, _> = names.filter_map(|n| Some((n.clone(), self.read(&n)?.status))).collect();
        loop {
            for event in inotify.read_events()? {
                if event.mask.contains(AddWatchFlags::IN_IGNORED) {
                    return Ok(());
                }
                let name = event.name.unwrap_or_default().to_string_lossy().into_owned();
                match self.read(&name).map(|health| health.status) {
                    Some(status) if known.insert(name.clone(), status) != Some(status) => changed(&name, status),
                    Some(_) => {}
                    None => drop(known.remove(&name)),
                }
            }
        }
    }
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
