//! Runs a health command inside a container, through Docker's exec.
//!
//! A failure of Docker must not count against the task. Such a probe is repeated until it has a result.

use std::time::Duration;

use kernel::netns::Process;
use model::reasons::task_messages::{EXIT_STATUS, append_check_output};
use nix::sys::signal::Signal;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::engine::RETRY_DELAY;
use crate::docker::{Docker, Hijacked, is_runtime_refusal, read_frame};

/// How much of the end of the command's output is kept.
const MAX_OUTPUT_BYTES: usize = 4096;
/// How much of its last line goes into the task's message.
const MAX_REASON_BYTES: usize = 200;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ExecState {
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

    /// Returns `Ok` for exit status 0, and otherwise a short reason for the user.
    pub(crate) fn verdict(&self) -> Result<(), String> {
        let line = self.output.trim_end().lines().last().unwrap_or_default().trim();
        match (self.exit_code, &line[..line.floor_char_boundary(MAX_REASON_BYTES)]) {
            (0, _) => Ok(()),
            (-1, why) => Err(why.to_owned()),
            (code, "") => Err(format!("{EXIT_STATUS} {code}")),
            (code, line) => Err(append_check_output(&format!("{EXIT_STATUS} {code}"), line)),
        }
    }
}

/// Runs `command` in the container `name`, and kills it after `limit`.
///
/// Waits while dockerd or containerd is down or the container is paused, so the task keeps its last health.
pub(crate) async fn probe(docker: &Docker, name: &str, command: &[String], limit: Duration) -> ProbeEnd {
    loop {
        match try_probe(docker, name, command, limit).await {
            Some(verdict) => return verdict,
            None => sleep(RETRY_DELAY).await,
        }
    }
}

/// Makes one attempt. Returns `None` if its outcome says nothing about the container.
async fn try_probe(docker: &Docker, name: &str, command: &[String], limit: Duration) -> Option<ProbeEnd> {
    let body = json!({"Cmd": command, "AttachStdout": true, "AttachStderr": true});
    let created: Value = match docker.post(&format!("/containers/{name}/exec"), &body).await {
        Err(e) if e.has_status(404) => return Some(ProbeEnd::failed("its container was removed")),
        Err(e) if e.has_status(400) => return Some(ProbeEnd::failed(e.to_string())),
        created => created.ok()?,
    };

    let path = format!("/exec/{}", created["Id"].as_str()?);
    let mut output = docker.hijack(&format!("{path}/start"), &json!({})).await.ok()?;
    let mut reading = std::pin::pin!(read_output_tail(&mut output));
    loop {
        // `None` if the command's output is still open after `limit`.
        let output = timeout(limit, &mut reading).await.ok();
        let exec: ExecState = docker.get(&format!("{path}/json")).await.ok()?;
        return match (exec.exit_code, output) {
            // It did not start. Only runc's refusal says something about the container.
            (Some(code), output) if code != 0 && exec.pid == 0 => {
                output.filter(|text| is_runtime_refusal(text)).map(ProbeEnd::failed)
            }
            (Some(exit_code), output) => {
                let output = output.unwrap_or_default();
                Some(ProbeEnd { exit_code, output })
            }
            // The output has ended, but Docker knows no exit status.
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

async fn read_output_tail(output: &mut Hijacked) -> String {
    let mut tail = Vec::new();
    while let Ok(Some((_, data))) = read_frame(output).await {
        tail.extend(data);
        tail.drain(..tail.len().saturating_sub(MAX_OUTPUT_BYTES));
    }
    String::from_utf8_lossy(&tail).into_owned()
}
