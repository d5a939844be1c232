//! Runs health probes: HTTP or TCP inside the task's network namespace, or a command in all its namespaces.
//!
//! The task's state machine decides when to probe, and what a result means. A container's command goes through
//! Docker; all other probes run from the host.

use std::{
    fs::{self, File},
    io::{self, Read},
    net::{IpAddr, SocketAddr},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use kernel::netns::{self, Netns, Process};
use model::{
    api::ProbeRun,
    reasons::task_messages,
    spec::{Health, Probe},
};
use netd_util::clock::unix_ms;
use nix::{
    fcntl::OFlag,
    sys::{signal::Signal, stat::Mode},
    unistd::mkfifo,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream},
    sync::Semaphore,
    time::timeout,
};

use crate::{
    container,
    docker::Docker,
    process::{command_in_task, format_error},
    task::TaskOrder,
};

/// Maximum concurrent health commands; each occupies a thread. Time in the queue does not count towards the timeout.
const MAX_CONCURRENT_COMMANDS: usize = 64;
/// Bytes of a command's output to report.
const MAX_OUTPUT_BYTES: usize = 200;
/// Maximum length of an HTTP status line, in bytes.
const MAX_STATUS_LINE: usize = 1024;
/// Poll interval for a command's output.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a command after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Sixteen reads of 4 KiB empty a pipe of the default capacity.
const MAX_READS_PER_POLL: usize = 16;

/// The target of a probe.
#[derive(Debug, Clone)]
pub(crate) struct CheckedTask {
    /// Its network namespace.
    pub(crate) netns: PathBuf,
    /// In the order to try.
    pub(crate) addresses: Vec<IpAddr>,
    /// Its process: pid and start time.
    pub(crate) leader: Option<(u32, u64)>,
    /// Provides the command's environment.
    pub(crate) order: Option<TaskOrder>,
    /// The engine and the name of its container.
    pub(crate) container: Option<(Docker, String)>,
    /// Path of the FIFO for a command's output.
    pub(crate) output: PathBuf,
}

/// Runs probes, limiting concurrent commands.
#[derive(Debug, Clone)]
pub(crate) struct Checker {
    commands: Arc<Semaphore>,
}

impl Default for Checker {
    fn default() -> Self {
        Checker {
            commands: Arc::new(Semaphore::new(MAX_CONCURRENT_COMMANDS)),
        }
    }
}

impl Checker {
    /// Runs one probe. Returns its verdict, whose error describes the failure, and an entry for the health log.
    pub(crate) async fn run_probe(&self, health: &Health, task: CheckedTask) -> (Result<(), String>, ProbeRun) {
        let start_ms = unix_ms();
        let limit = Duration::from_millis(health.timeout_ms);
        let (answer, exit_code, output) = match (&health.probe, &task.container) {
            (Probe::Command(words), Some((docker, name))) => {
                let end = Box::pin(container::probe(docker, name, words, limit)).await;
                (end.verdict(), end.exit_code, end.output)
            }
            _ => match self.probe_from_host(health, task, limit).await {
                Ok(()) => (Ok(()), 0, String::new()),
                Err(e) => {
                    let why = format_error(e.as_ref());
                    (Err(why.clone()), 1, why)
                }
            },
        };

        let run = ProbeRun {
            start_ms,
            end_ms: unix_ms(),
            exit_code,
            output,
        };
        (answer, run)
    }

    async fn probe_from_host(&self, health: &Health, task: CheckedTask, limit: Duration) -> anyhow::Result<()> {
        let timed_out = || anyhow!("no answer within {} s", limit.as_secs_f64());
        match &health.probe {
            Probe::Tcp { port } => timeout(limit, connect(&task, *port))
                .await
                .unwrap_or_else(|_| Err(timed_out()))
                .map(drop),
            Probe::Http { port, path } => timeout(limit, probe_http(&task, *port, path))
                .await
                .unwrap_or_else(|_| Err(timed_out())),
            Probe::Command(words) => {
                let permit = self.commands.clone().acquire_owned().await;
                let words = words.clone();
                let ran = netd_support::sync::spawn_blocking(move || {
                    let _permit = permit;
                    probe_command(&words, &task, limit)
                });
                ran.await?
            }
        }
    }
}

/// Connects to the first of the task's addresses that accepts. Only creating the socket needs the task's namespace.
async fn connect(task: &CheckedTask, port: u16) -> anyhow::Result<TcpStream> {
    let mut first_error = None;
    for ip in &task.addresses {
        let netns = task.netns.clone();
        let v4 = ip.is_ipv4();
        let socket = netd_support::sync::spawn_blocking(move || create_socket_in(&netns, v4)).await??;
        let to = SocketAddr::new(*ip, port);
        match socket.connect(to).await {
            Ok(stream) => return Ok(stream),
            // Report the first address's error; tasks rarely listen on the others.
            Err(e) if first_error.is_none() => first_error = Some(anyhow!("{to}: {e}")),
            Err(_) => {}
        }
    }
    Err(first_error.unwrap_or_else(|| anyhow!("it has no address")))
}

fn create_socket_in(netns: &Path, v4: bool) -> anyhow::Result<TcpSocket> {
    let netns = Netns::open(netns)?;
    let make = || match v4 {
        true => TcpSocket::new_v4(),
        false => TcpSocket::new_v6(),
    };
    Ok(netns::run_in(&netns, make)??)
}

async fn probe_http(task: &CheckedTask, port: u16, path: &str) -> anyhow::Result<()> {
    let mut stream = connect(task, port).await?;
    let host = stream.peer_addr()?;
    let request = format!(
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: netd-run\r\nAccept: */*\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.context(host)?;

    let mut line = Vec::new();
    let mut buffer = [0; MAX_STATUS_LINE];
    while !line.contains(&b'\n') && line.len() < MAX_STATUS_LINE {
        let n = stream.read(&mut buffer).await.context(host)?;
        if n == 0 {
            break;
        }
        line.extend_from_slice(buffer.get(..n).unwrap_or_default());
    }

    match parse_http_status(&line) {
        Some(200..=399) => Ok(()),
        Some(code) => bail!("{path} answers {code}"),
        None => bail!("{host} does not answer by HTTP"),
    }
}

/// The number in `HTTP/1.1 200 OK` (RFC 9112 4).
pub(crate) fn parse_http_status(answer: &[u8]) -> Option<u16> {
    let line = answer.split(|b| *b == b'\n').next()?;
    let mut words = std::str::from_utf8(line).ok()?.split_ascii_whitespace();
    let version = words.next()?;
    let code = words.next()?;
    if !version.starts_with("HTTP/1.") || code.len() != 3 {
        return None;
    }
    code.parse().ok().filter(|code| *code >= 100)
}

/// Runs a command in the task's namespaces. Kills its process group on timeout.
fn probe_command(words: &[String], task: &CheckedTask, limit: Duration) -> anyhow::Result<()> {
    let (Some((pid, start)), Some(order)) = (task.leader, &task.order) else {
        bail!("its process is not known");
    };
    let leader = Process::find(pid, start)?.context("its process has ended")?;

    let no_output = |e| anyhow!("{}: {e}", task.output.display());
    let mut captured = CommandOutput::open(&task.output).map_err(no_output)?;
    let output = || File::options().write(true).open(&task.output).map_err(no_output);
    let mut command = command_in_task(order, &leader, words)?;
    let mut process = Process::spawn(command.stdout(output()?).stderr(output()?))?;

    let in_time = wait_and_capture(&process, &mut captured, limit)?;

    // Also kill background children, so that they do not pile up. The pid cannot be reused before it is reaped.
    process.signal(Signal::SIGKILL)?;
    process.ended(KILL_TIMEOUT)?;
    let status = process.reap();
    ensure!(
        in_time,
        "it did not end within {} s and was killed",
        limit.as_secs_f64()
    );

    let end = crate::process::describe_exit(status);
    match (end.succeeded(), captured.last_line()) {
        (true, _) => Ok(()),
        (false, captured) if captured.is_empty() => bail!(end.description),
        (false, captured) => bail!(task_messages::append_check_output(&end.description, &captured)),
    }
}

/// Waits for `process` to exit, and reads its output so that it cannot block on a full pipe. Returns `false` if it
/// still runs after `limit`.
fn wait_and_capture(process: &Process, output: &mut CommandOutput, limit: Duration) -> anyhow::Result<bool> {
    let deadline = Instant::now() + limit;
    loop {
        output.read_available();
        let remaining = deadline.saturating_duration_since(Instant::now());
        let has_ended = process.ended(remaining.min(OUTPUT_POLL_INTERVAL))?;
        if has_ended || remaining.is_zero() {
            return Ok(has_ended);
        }
    }
}

/// Captures the tail of a command's output through a FIFO, so that it cannot fill the disk.
struct CommandOutput {
    pipe: File,
    tail: Vec<u8>,
}

impl CommandOutput {
    fn open(path: &Path) -> io::Result<CommandOutput> {
        match fs::remove_file(path) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
            _ => {}
        }
        mkfifo(path, Mode::S_IRUSR | Mode::S_IWUSR)?;
        // Open read-write, so that it neither waits for a writer nor sees EOF when one closes (fifo(7), Linux).
        let pipe = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(path)?;
        Ok(CommandOutput { pipe, tail: Vec::new() })
    }

    /// Reads the available output.
    fn read_available(&mut self) {
        let mut buffer = [0; 4096];
        // The reads are bounded, so that a fast writer cannot hold us here.
        for _ in 0..MAX_READS_PER_POLL {
            match self.pipe.read(&mut buffer) {
                Ok(n) if n > 0 => self.tail.extend_from_slice(buffer.get(..n).unwrap_or_default()),
                _ => break,
            }
        }
        let excess = self.tail.len().saturating_sub(MAX_OUTPUT_BYTES);
        self.tail.drain(..excess);
    }

    fn last_line(mut self) -> String {
        self.read_available();
        let text = String::from_utf8_lossy(&self.tail);
        text.trim_end().lines().last().unwrap_or_default().trim().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_lines() {
        for (line, code) in [
            ("HTTP/1.1 200 OK\r\n", Some(200)),
            ("HTTP/1.0 503\r\nx", Some(503)),
            ("HTTP/1.1  404 Not Found", Some(404)),
            ("HTTP/2 200\r\n", None),
            ("HTTP/1.1 20\r\n", None),
            ("HTTP/1.1 099 x\r\n", None),
            ("HTTP/1.1 +20 x\r\n", None),
            ("SSH-2.0-x\r\n", None),
            ("", None),
        ] {
            assert_eq!(parse_http_status(line.as_bytes()), code, "{line:?}");
        }
        assert_eq!(parse_http_status(&[0xff; 40]), None);
    }
}
