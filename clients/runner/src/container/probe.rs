//! Runs a health command inside a container.

use std::time::Duration;

use kernel::netns::Process;
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::engine::RETRY;
use crate::docker::{Docker, Hijacked, read_frame};

/// Bytes of the command's output to report.
const TAIL: usize = 200;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Exec {
    exit_code: Option<i32>,
    /// 0 if the command has not started.
    pid: u32,
}

/// How a health command ended.
pub(crate) struct ProbeEnd {
    /// -1 if it did not start or end. `output` is then the reason.
    pub(crate) exit_code: i32,
    pub(crate) output: String,
}

impl ProbeEnd {
    fn failed(output: impl Into<String>) -> ProbeEnd {
        let output = output.into();
        ProbeEnd { exit_code: -1, output }
    }

    pub(crate) fn verdict(&self) -> Result<(), String> {
        let line = self.output.trim_end().lines().last().unwrap_or_default().trim();
        match (self.exit_code, &line[..line.floor_char_boundary(TAIL)]) {
            (0, _) => Ok(()),
            (-1, why) => Err(why.to_owned()),
            (code, "") => Err(format!("exit status {code}")),
            (code, line) => Err(format!("exit status {code}: {line}")),
        }
    }
}

/// Waits while dockerd or containerd is away or the container is paused, so the task keeps its last health.
pub(crate) async fn probe(docker: &Docker, name: &str, command: &[String], limit: Duration) -> ProbeEnd {
    loop {
        match try_probe(docker, name, command, limit).await {
            Some(verdict) => return verdict,
            None => sleep(RETRY).await,
        }
    }
}

async fn try_probe(docker: &Docker, name: &str, command: &[String], limit: Duration) -> Option<ProbeEnd> {
    let body = json!({"Cmd": command, "AttachStdout": true, "AttachStderr": true});
    let created: Value = match docker.post(&format!("/containers/{name}/exec"), &body).await {
        Err(e) if e.is(404) => return Some(ProbeEnd::failed("its container was removed")),
        Err(e) if e.is(400) => return Some(ProbeEnd::failed(e.to_string())),
        created => created.ok()?,
    };
    let path = format!("/exec/{}", created["Id"].as_str()?);
    let mut output = docker.hijack(&format!("{path}/start"), &json!({})).await.ok()?;
    let mut reading = std::pin::pin!(last_output(&mut output));
    loop {
        let output = timeout(limit, &mut reading).await.ok();
        let exec: Exec = docker.get(&format!("{path}/json")).await.ok()?;
        return match (exec.exit_code, output) {
            // It did not start. Only runc's refusal says something about the container.
            (Some(code), output) if code != 0 && exec.pid == 0 => output
                .filter(|text| text.contains("container process"))
                .map(ProbeEnd::failed),
            (Some(exit_code), output) => {
                let output = output.unwrap_or_default();
                Some(ProbeEnd { exit_code, output })
            }
            (None, Some(_)) => None,
            // The time went to Docker, not to the command.
            (None, None) if exec.pid == 0 => continue,
            (None, None) => {
                Process::open(exec.pid).ok()??.signal(Signal::SIGKILL).ok()?;
                Some(ProbeEnd::failed(format!(
                    "it did not end within {} s and was killed",
                    limit.as_secs_f64()
                )))
            }
        };
    }
}

async fn last_output(output: &mut Hijacked) -> String {
    let mut tail = Vec::new();
    while let Ok(Some((_, data))) = read_frame(output).await {
        tail.extend(data);
        tail.drain(..tail.len().saturating_sub(4096));
    }
    String::from_utf8_lossy(&tail).into_owned()
}
