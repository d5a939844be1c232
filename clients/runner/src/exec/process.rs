//! Runs a client's command in the namespaces of a process task, on pipes or on a pseudo-terminal.

use std::{
    fs::{self, File},
    future::pending,
    io::{self, ErrorKind},
    os::{
        fd::{AsFd, OwnedFd},
        unix::{
            fs::{MetadataExt, fchown},
            process::ExitStatusExt,
        },
    },
    path::Path,
    process::Command,
};

use kernel::{netns::Process, pty};
use model::api::{Exec, ExecFrame, TerminalSize};
use netd_support::sync::watch;
use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    sys::stat::{Mode, fchmod},
};
use tokio::{
    io::AsyncWriteExt,
    net::unix::pipe::{Receiver, Sender},
    process::Child,
};

use super::session::{Input, NOT_EXECUTABLE, NOT_FOUND, Output, Session, TERMINAL_EOF};
use crate::{process, task::TaskOrder};

/// Most bytes read after the command's exit: the default of `fs.pipe-max-size`.
const MAX_REMAINDER: u64 = 1 << 20;

/// Our ends of the command's standard streams.
struct Streams {
    stdin: Option<Sender>,
    stdout: Receiver,
    stderr: Option<Receiver>,
    /// The slave side, if the streams are a terminal.
    terminal: Option<OwnedFd>,
}

/// Starts `exec` with the settings of `order`, in the namespaces of the process `task`. Blocks.
pub(super) fn start(mut order: TaskOrder, task: &Process, exec: &Exec) -> io::Result<Session> {
    let run = &mut order.task.run;
    run.user = exec.user.clone().or(run.user.take());
    run.workdir = exec.workdir.clone().or(run.workdir.take());
    let mut command = match process::command_in_task(&order, task, &exec.command) {
        Ok(command) => command,
        Err(e) => return Ok(Session::failed(NOT_EXECUTABLE, &process::format_error(e.as_ref()))),
    };
    command.envs(&exec.env);

    let streams = match exec.tty {
        Some(size) => Streams::terminal(&mut command, size)?,
        None => Streams::pipes(&mut command, exec.stdin)?,
    };
    let program = command.get_program().display().to_string();
    let child = match tokio::process::Command::from(command).spawn() {
        Ok(child) => child,
        Err(e) => return Ok(not_started(&order, task, &program, &e)),
    };

    let pid = child.id().unwrap_or_default();
    if let (Some(terminal), Ok(process)) = (&streams.terminal, fs::metadata(format!("/proc/{pid}"))) {
        // Only programs that open their terminal by name need this.
        let _ = fchown(terminal, Some(process.uid()), None);
    }
    Ok(Session::new(Process::open(pid).ok().flatten(), |input, output| {
        relay(child, streams, input, output)
    }))
}

/// Returns the session of a command that could not be spawned. The error's number does not say whether chdir(2)
/// or execve(2) failed, so this checks the working directory.
fn not_started(order: &TaskOrder, task: &Process, program: &str, e: &io::Error) -> Session {
    let workdir = order.task.run.workdir.as_deref().unwrap_or("/");
    if !Path::new(&format!("/proc/{}/root{workdir}", task.pid())).is_dir() {
        return Session::failed(NOT_EXECUTABLE, &format!("{} has no directory {workdir}", order.task.id));
    }

    let status = if e.kind() == ErrorKind::NotFound {
        NOT_FOUND
    } else {
        NOT_EXECUTABLE
    };
    Session::failed(status, &format!("cannot run {program} in {}: {e}", order.task.id))
}

impl Streams {
    fn pipes(command: &mut Command, with_input: bool) -> io::Result<Streams> {
        let (stdin_reader, stdin_writer) = io::pipe()?;
        let (stdout_reader, stdout_writer) = io::pipe()?;
        let (stderr_reader, stderr_writer) = io::pipe()?;
        for pipe in [&stdin_reader, &stdout_reader, &stderr_reader] {
            // Lets the task's user open /dev/stdout and the like. A pipe has no path that others could use.
            fchmod(pipe, Mode::from_bits_truncate(0o666))?;
        }

        command.stdin(stdin_reader).stdout(stdout_writer).stderr(stderr_writer);
        Ok(Streams {
            stdin: with_input.then_some(Sender::from_owned_fd(stdin_writer.into())?),
            stdout: Receiver::from_owned_fd(stdout_reader.into())?,
            stderr: Some(Receiver::from_owned_fd(stderr_reader.into())?),
            terminal: None,
        })
    }

    fn terminal(command: &mut Command, size: TerminalSize) -> io::Result<Streams> {
        let (master, slave) = pty::open()?;
        pty::resize(master.as_fd(), size)?;
        pty::attach(command, &slave)?;
        fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        Ok(Streams {
            stdin: Some(Sender::from_owned_fd_unchecked(master.try_clone()?)?),
            stdout: Receiver::from_owned_fd_unchecked(master)?,
            stderr: None,
            terminal: Some(slave),
        })
    }
}

/// Copies input and output until the command exits. Returns its status as a shell would: 128 + N after signal N.
async fn relay(mut child: Child, streams: Streams, input: Input, output: Output) -> anyhow::Result<u8> {
    // Dropping this sender tells both copies that the command has exited.
    let exited = watch::Sender::new(());
    let stdout = copy_output(Some(streams.stdout), ExecFrame::Stdout, &output, exited.subscribe());
    let stderr = copy_output(streams.stderr, ExecFrame::Stderr, &output, exited.subscribe());
    let wait = async {
        let status = tokio::select! {
            status = child.wait() => status?,
            () = copy_input(input, streams.stdin, streams.terminal.is_some()) => pending().await,
        };
        drop(exited);
        Ok(status.code().unwrap_or(128 + status.signal().unwrap_or_default()))
    };

    let (status, (), ()) = tokio::try_join!(wait, stdout, stderr)?;
    Ok(u8::try_from(status)?)
}

/// Forwards the client's input, where an empty frame means EOF. Discards it once stdin is closed.
async fn copy_input(mut input: Input, mut stdin: Option<Sender>, terminal: bool) {
    while let Some(frame) = input.recv().await {
        let Some(to) = &mut stdin else { continue };
        let open = match frame {
            ExecFrame::Stdin(bytes) if bytes.is_empty() => terminal && to.write_all(TERMINAL_EOF).await.is_ok(),
            ExecFrame::Stdin(bytes) => to.write_all(&bytes).await.is_ok(),
            ExecFrame::Resize(size) if terminal => pty::resize(to.as_fd(), size).is_ok(),
            _ => true,
        };
        if !open {
            stdin = None;
        }
    }
}

/// Forwards one output stream. After the command's exit it takes only what is buffered, since background
/// processes may keep the stream open.
async fn copy_output(
    from: Option<Receiver>,
    frame: fn(Vec<u8>) -> ExecFrame,
    output: &Output,
    mut exited: watch::Receiver<()>,
) -> anyhow::Result<()> {
    let Some(from) = from else { return Ok(()) };
    let mut buffer = vec![0; ExecFrame::MAX_PAYLOAD];
    loop {
        let read = tokio::select! {
            biased;
            _ = exited.changed() => break,
            read = read(&from, &mut buffer) => read,
        };
        let Ok(length @ 1..) = read else { return Ok(()) };
        output.send(frame(buffer[..length].to_vec())).await?;
    }

    let mut remainder = io::Read::take(File::from(from.into_nonblocking_fd()?), MAX_REMAINDER);
    while let Ok(length @ 1..) = io::Read::read(&mut remainder, &mut buffer) {
        output.send(frame(buffer[..length].to_vec())).await?;
    }
    Ok(())
}

/// Reads from a pipe or terminal. tokio's own `read` would stall: it takes a short read for an empty pipe, but a
/// terminal gives short reads while it holds more.
async fn read(from: &Receiver, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        from.readable().await?;
        match from.try_read(buffer) {
            Err(e) if e.kind() == ErrorKind::WouldBlock => {}
            read => return read,
        }
    }
}
