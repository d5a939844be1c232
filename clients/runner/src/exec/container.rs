//! Runs a client's command in a task's container through Docker's exec, and relays its input and output.

use std::{future::pending, io, time::Duration};

use kernel::netns::{Netns, Process};
use model::api::{Exec, ExecFrame, TerminalSize};
use serde::Deserialize;
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::sleep,
};

use super::session::{Input, NOT_EXECUTABLE, NOT_FOUND, Output, Session, TERMINAL_EOF};
use crate::docker::{self, Docker, DockerError, Hijacked};

/// Docker has no call that waits for an exec. The pause between two polls grows to this.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// After each silence this long, Docker is asked whether it still knows the command.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Docker's number of the standard output stream.
const STDOUT: u8 = 1;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Created {
    id: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ExecState {
    /// 0 unless the command has started.
    pid: u32,
    exit_code: Option<i32>,
}

struct DockerExec {
    docker: Docker,
    id: String,
    terminal: bool,
}

/// Starts `exec` in `container`, whose first process is `task`.
pub(super) async fn start(
    docker: &Docker,
    container: &str,
    task: &Process,
    exec: &Exec,
) -> Result<Session, DockerError> {
    let terminal = exec.tty.is_some();
    let env: Vec<String> = exec.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let config = json!({
        "Cmd": exec.command, "Env": env, "User": exec.user, "WorkingDir": exec.workdir,
        "Tty": terminal, "AttachStdin": exec.stdin, "AttachStdout": true, "AttachStderr": true,
    });
    let Created { id } = match docker.post(&format!("/containers/{container}/exec"), &config).await {
        // Newer engines look up the user at this point.
        Err(DockerError::Refused {
            status: 400, message, ..
        }) => return Ok(Session::failed(NOT_EXECUTABLE, &message)),
        created => created?,
    };

    let mut stream = docker
        .hijack(&format!("/exec/{id}/start"), &json!({ "Tty": terminal }))
        .await?;
    let command = DockerExec {
        docker: docker.clone(),
        id,
        terminal,
    };
    if let Some(size) = exec.tty {
        command.resize(size).await;
    }

    let started = command.poll(|state| (state.pid != 0 || state.exit_code.is_some()).then_some(state.pid));
    let pid = docker::with_timeout(START_TIMEOUT, started).await?;
    if pid == 0 {
        let (_, why) = command.read(&mut stream).await.ok().flatten().unwrap_or_default();
        return Ok(not_started(&String::from_utf8_lossy(&why)));
    }

    let leader = open_in_netns_of(task, pid);
    Ok(Session::new(leader, |input, output| {
        command.relay(stream, input, output)
    }))
}

/// Opens the process `pid` if it shares the network namespace of `task`. The command may have exited, and its
/// pid may already belong to an unrelated process.
fn open_in_netns_of(task: &Process, pid: u32) -> Option<Process> {
    let process = Process::open(pid).ok()??;
    let netns_of = |pid| Netns::of_process(pid).ok().map(|netns| netns.id());
    (netns_of(pid) == netns_of(task.pid())).then_some(process)
}

/// Returns the session of a command that did not start. Its status is derived from the reason that Docker prints
/// as the output, since engine 20.10 reports 126 for every reason.
fn not_started(why: &str) -> Session {
    let missing = docker::is_missing_program(why);
    Session::failed(if missing { NOT_FOUND } else { NOT_EXECUTABLE }, why)
}

impl DockerExec {
    /// Polls the command's state until `done` returns a value.
    async fn poll<T>(&self, done: impl Fn(ExecState) -> Option<T>) -> Result<T, DockerError> {
        let mut pause = FIRST_POLL_INTERVAL;
        loop {
            let state = self.docker.get(&format!("/exec/{}/json", self.id)).await?;
            if let Some(result) = done(state) {
                return Ok(result);
            }
            sleep(pause).await;
            pause = (pause * 5 / 4).min(MAX_POLL_INTERVAL);
        }
    }

    /// Returns once Docker no longer knows the command.
    ///
    /// Docker 20.10 leaves the stream open if it removes the container before it has handled the command's end.
    async fn wait_until_forgotten(&self) {
        loop {
            sleep(IDLE_CHECK_INTERVAL).await;
            if self.poll(Some).await.is_err_and(|e| e.has_status(404)) {
                return;
            }
        }
    }

    /// Resizes the terminal. Docker waits for the command's start, and refuses after its end, which is harmless.
    async fn resize(&self, TerminalSize { rows, columns }: TerminalSize) {
        let path = format!("/exec/{}/resize?h={rows}&w={columns}", self.id);
        let _: Result<(), _> = self.docker.post(&path, &()).await;
    }

    /// Returns the number of the stream and its next bytes.
    async fn read(&self, from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<(u8, Vec<u8>)>> {
        if !self.terminal {
            return docker::read_frame(from).await;
        }
        let mut bytes = Vec::with_capacity(ExecFrame::MAX_PAYLOAD);
        Ok((from.read_buf(&mut bytes).await? > 0).then_some((STDOUT, bytes)))
    }

    async fn relay(self, stream: Hijacked, input: Input, output: Output) -> anyhow::Result<u8> {
        let (from, to) = tokio::io::split(stream);
        tokio::select! {
            copied = self.copy_output(from, output) => copied?,
            () = self.copy_input(input, to) => pending().await,
        }
        Ok(u8::try_from(self.poll(|state| state.exit_code).await?)?)
    }

    async fn copy_output(&self, mut from: impl AsyncRead + Unpin, output: Output) -> anyhow::Result<()> {
        loop {
            let read = tokio::select! {
                biased;
                read = self.read(&mut from) => read,
                () = self.wait_until_forgotten() => anyhow::bail!("the task's container was removed before the command ended"),
            };
            let (number, bytes) = match read {
                Ok(Some(read)) => read,
                // A reset follows the last output if the command has left input unread.
                Err(e) if e.kind() != io::ErrorKind::ConnectionReset => return Err(e.into()),
                _ => return Ok(()),
            };

            let frame = if number == STDOUT {
                ExecFrame::Stdout
            } else {
                ExecFrame::Stderr
            };
            for chunk in bytes.chunks(ExecFrame::MAX_PAYLOAD) {
                output.send(frame(chunk.to_vec())).await?;
            }
        }
    }

    /// Forwards the client's input, where an empty frame means EOF. Ignores errors: a command need not read its input.
    async fn copy_input(&self, mut input: Input, mut to: impl AsyncWrite + Unpin) {
        while let Some(frame) = input.recv().await {
            match frame {
                ExecFrame::Stdin(bytes) if !bytes.is_empty() => _ = to.write_all(&bytes).await,
                ExecFrame::Stdin(_) if self.terminal => _ = to.write_all(TERMINAL_EOF).await,
                ExecFrame::Stdin(_) => _ = to.shutdown().await,
                ExecFrame::Resize(size) if self.terminal => self.resize(size).await,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{net::UnixListener, sync::mpsc, time::timeout};

    use super::*;

    /// A real engine does this only in a rare race.
    #[tokio::test]
    async fn a_command_that_docker_has_forgotten_ends_although_its_stream_is_open() {
        let socket = std::env::temp_dir().join(format!("netd-run-exec-{}.sock", std::process::id()));
        let listener = UnixListener::bind(&socket).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream
                .write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n")
                .await
                .unwrap();
        });
        let command = DockerExec {
            docker: Docker::new(socket.clone()),
            id: "gone".into(),
            terminal: false,
        };
        let (silent, _open) = tokio::io::duplex(1);
        let ended = timeout(
            IDLE_CHECK_INTERVAL * 10,
            command.copy_output(silent, mpsc::channel(1).0),
        )
        .await;
        std::fs::remove_file(socket).unwrap();
        assert!(ended.unwrap().unwrap_err().to_string().contains("was removed"));
    }
}
