//! Stops a container, and learns how it ended.
//!
//! Signals go straight to the container's first process, so a stop works while dockerd is down. The exit status
//! can only come from Docker, since that process is not a child of netd-run.

use std::time::Duration;

use kernel::netns::Process;
use model::reasons::{TaskReason, task_messages::EXIT_STATUS};
use netd_support::sync::watch;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::sleep;

use super::engine::{Engine, OUTAGE_TIMEOUT, RETRY_DELAY};
use crate::{
    docker::{DockerError, escape},
    task::ProcessEnd,
};

/// How long a task that was stopped waits for Docker to notice.
const STOP_STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The `State` in the response to `GET /containers/NAME/json`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct ContainerState {
    /// Docker's whole description of the container.
    #[serde(skip)]
    pub(super) inspected: Value,
    pub(super) status: String,
    /// 0 unless it runs.
    pub(super) pid: u32,
    #[serde(rename = "OOMKilled")]
    oom_killed: bool,
    /// In RFC 3339. Until the first start, Docker gives a time in the year 1.
    started_at: String,
}

impl ContainerState {
    /// Whether Docker is removing the container, or has failed to.
    pub(super) fn is_being_removed(&self) -> bool {
        matches!(self.status.as_str(), "removing" | "dead")
    }

    /// Whether Docker has recorded a start of the container.
    pub(super) fn has_started(&self) -> bool {
        if self.is_being_removed() {
            !self.started_at.starts_with("0001-")
        } else {
            self.status != "created"
        }
    }
}

/// Waits until `stop` is set.
pub(super) async fn stop_requested(stop: &watch::Receiver<bool>) {
    // A dropped sender means the same.
    let _ = stop.clone().wait_for(|stop| *stop).await;
}

fn end_without_status(description: &str) -> ProcessEnd {
    let description = description.to_owned();
    ProcessEnd {
        description,
        code: None,
        reason: None,
    }
}

impl Engine {
    pub(super) async fn container_state(&self, name: &str) -> Result<ContainerState, DockerError> {
        let inspected: Value = self.docker.get(&format!("/containers/{name}/json")).await?;
        let state = ContainerState::deserialize(&inspected["State"]);
        let state = state.map_err(|e| DockerError::unreachable(format!("unreadable answer: {e}")))?;
        Ok(ContainerState { inspected, ..state })
    }

    /// Signals a container's first process. Only real-time signals need Docker.
    pub(crate) fn signal(&self, name: &str, process: &Process, signal: &str) {
        if process.ended(Duration::ZERO).unwrap_or(false) {
            return;
        }

        // A frozen process acts on no signal.
        let is_paused = self.shared.paused.borrow().iter().any(|paused| paused == name);
        if is_paused {
            let docker = self.docker.clone();
            let path = format!("/containers/{name}/unpause");
            netd_support::sync::spawn(async move {
                if let Err(e) = docker.post::<()>(&path, &()).await {
                    tracing::warn!("{path} failed, and is tried again with SIGKILL: {e}");
                }
            });
        }

        if let Some(signal) = parse_signal(signal) {
            // It may have exited just now.
            let _ = kill(Pid::from_raw(process.pid().cast_signed()), signal);
            return;
        }

        let docker = self.docker.clone();
        let path = format!("/containers/{name}/kill?signal={}", escape(signal));
        netd_support::sync::spawn(async move {
            if let Err(e) = docker.post::<()>(&path, &()).await {
                tracing::warn!("{path} failed, so SIGKILL follows after the grace period: {e}");
            }
        });
    }

    /// Describes the end of a container whose first process has exited.
    pub(crate) async fn wait_for_exit(&self, name: &str, stop: &watch::Receiver<bool>) -> ProcessEnd {
        let from_docker = async {
            loop {
                match self.exit_status(name).await {
                    Ok(end) => return end,
                    Err(e) if e.has_status(404) => return end_without_status("its container was removed"),
                    Err(_) => sleep(RETRY_DELAY).await,
                }
            }
        };
        let stopped = async {
            stop_requested(stop).await;
            sleep(STOP_STATUS_TIMEOUT).await;
        };

        tokio::select! {
            end = from_docker => end,
            () = stopped => end_without_status("stopped"),
            () = sleep(OUTAGE_TIMEOUT) => end_without_status("ended (Docker does not answer, so its exit status is not known)"),
        }
    }

    async fn exit_status(&self, name: &str) -> Result<ProcessEnd, DockerError> {
        let exit: Value = self.docker.post(&format!("/containers/{name}/wait"), &()).await?;
        let code = &exit["StatusCode"];
        let description = format!("{EXIT_STATUS} {code}");
        if *code == 0 {
            return Ok(ProcessEnd {
                description,
                code: Some(0),
                reason: Some(TaskReason::ExitedSuccessfully),
            });
        }

        let state = self.container_state(name).await?;
        let (description, reason) = match state.status.as_str() {
            "removing" | "dead" => ("its container was removed".to_owned(), None),
            _ if state.oom_killed => (format!("out of memory ({description})"), None),
            _ => (description, Some(TaskReason::ContainerExited)),
        };
        let code = code.as_i64().and_then(|code| code.try_into().ok());
        Ok(ProcessEnd {
            description,
            code,
            reason,
        })
    }
}

/// Parses a signal such as `15`, `term` or `SIGTERM`. Returns `None` for a real-time or unknown one.
pub(super) fn parse_signal(text: &str) -> Option<Signal> {
    match text.parse::<i32>() {
        Ok(number) => Signal::try_from(number).ok(),
        Err(_) => format!("SIG{}", text.to_uppercase().trim_start_matches("SIG"))
            .parse()
            .ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_spell_signals_in_several_ways() {
        assert_eq!(["SIGQUIT", "quit", "3"].map(parse_signal), [Some(Signal::SIGQUIT); 3]);
        assert_eq!(parse_signal("SIGRTMIN+3"), None);
    }

    #[test]
    fn an_unfinished_removal_is_not_taken_for_a_start() {
        let (never, once) = ("0001-01-01T00:00:00Z", "2026-12-31T10:00:00.123456789Z");
        for (status, started_at, has_started) in [
            ("created", never, false),
            ("removing", never, false),
            ("dead", never, false),
            ("running", once, true),
            ("exited", once, true),
            ("dead", once, true),
        ] {
            let state = serde_json::json!({"Status": status, "StartedAt": started_at});
            let state = ContainerState::deserialize(&state).unwrap();
            assert_eq!(state.has_started(), has_started, "{status}, started at {started_at}");
        }
    }
}
