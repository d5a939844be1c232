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

/// Returns the command's verdict. Waits while dockerd or containerd is away, so the task keeps its last health.
pub(crate) async fn probe(docker: &Docker, name: &str, command: &[String], limit: Duration) -> Result<(), String> {
    loop {
        match try_probe(docker, name, command, limit).await {
            Some(verdict) => return verdict,
            None => sleep(RETRY).await,
        }
    }
}

async fn try_probe(docker: &Docker, name: &str, command: &[String], limit: Duration) -> Option<Result<(), String>> {
    let body = json!({"Cmd": command, "AttachStdout": true, "AttachStderr": true});
    let created: Value = match docker.post(&format!("/containers/{name}/exec"), &body).await {
        Err(e) if e.is(409) && e.to_string().contains("paused") => return Some(Err("its container is paused".into())),
        Err(e) if e.is(404) => return Some(Err("its container was removed".into())),
        Err(e) if e.is(400) => return Some(Err(e.to_string())),
        created => created.ok()?,
    };
    let path = format!("/exec/{}", created["Id"].as_str()?);
    let mut output = docker.hijack(&format!("{path}/start"), &json!({})).await.ok()?;
    let mut reading = std::pin::pin!(last_line(&mut output));
    loop {
        let line = timeout(limit, &mut reading).await.ok();
        let exec: Exec = docker.get(&format!("{path}/json")).await.ok()?;
        return match (exec.exit_code, line) {
            (Some(0), _) => Some(Ok(())),
            // It did not start. Only runc's refusal says something about the container.
            (Some(_), line) if exec.pid == 0 => line.filter(|line| line.contains("container process")).map(Err),
            (Some(code), Some(line)) if !line.is_empty() => Some(Err(format!("exit status {code}: {line}"))),
            (Some(code), _) => Some(Err(format!("exit status {code}"))),
            (None, Some(_)) => None,
            // The time went to Docker, not to the command.
            (None, None) if exec.pid == 0 => continue,
            (None, None) => {
                Process::open(exec.pid).ok()??.signal(Signal::SIGKILL).ok()?;
                Some(Err(format!(
                    "it did not end within {} s and was killed",
                    limit.as_secs_f64()
                )))
            }
        };
    }
}

async fn last_line(output: &mut Hijacked) -> String {
    let mut tail = Vec::new();
    while let Ok(Some((_, data))) = read_frame(output).await {
        tail.extend(data);
        tail.drain(..tail.len().saturating_sub(4096));
    }
    let text = String::from_utf8_lossy(&tail);
    let line = text.trim_end().lines().last().unwrap_or_default().trim();
    line[..line.floor_char_boundary(TAIL)].to_owned()
}
