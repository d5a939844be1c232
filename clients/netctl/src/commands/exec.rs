//! `netctl exec`: runs a command in a task on any node.
//!
//! netd connects netctl to the *runner*, the program that supervises the task. The two exchange
//! [`ExecFrame`]s: input and terminal sizes in one direction, output and the exit status in the other.

use std::{collections::BTreeMap, future::poll_fn, io, process::ExitCode, task::Poll};

use clap::Args;
use model::{
    ApiError, Code, EndpointId,
    api::{Exec, ExecFrame},
};
use netd_client::{ExecStream, read_frame, write_frame};
use nix::sys::signal::Signal;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, stderr, stdin, stdout},
    signal::unix::{SignalKind, signal},
};

use crate::{context::Context, terminal};

const HELP: &str = "\
Examples:
  netctl exec web.1 -- cat /etc/resolv.conf
  netctl exec -it web -- sh
  netctl exec -i -u postgres db.1 -- psql < dump.sql

The exit status is the command's, or 128 plus the number of the signal that killed it. It is 126 if the program
cannot be run or the user or directory does not exist, and 127 if the program is not found. If netctl cannot
reach the task, it prints an error and exits with 1, 2 or 4.";

#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct ExecArgs {
    /// Pass standard input to the command.
    #[arg(short, long)]
    interactive: bool,
    /// Give the command a terminal, which merges its two outputs.
    #[arg(short, long)]
    tty: bool,
    /// User to run as, by name or number; default: the task's.
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Environment variable to add; may be repeated. A name alone takes its value from here.
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Working directory; default: the task's.
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// Task, e.g. web.1; the name of a service picks one of its running tasks.
    task: EndpointId,
    /// Program and arguments.
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

pub(crate) async fn run(cx: &Context, args: ExecArgs) -> Result<ExitCode, ApiError> {
    let exec = Exec {
        command: args.command,
        stdin: args.interactive,
        tty: args.tty.then(terminal::size),
        user: args.user,
        env: resolve_env(&args.env),
        workdir: args.workdir,
    };
    let stream = cx.client.exec(args.task.as_str(), &exec).await?;
    relay(stream, &exec).await.map(ExitCode::from).map_err(|e| {
        let message = format!("the command in {} gave no exit status: {e}", args.task);
        ApiError::new(Code::Unavailable, message, "netctl status")
    })
}

/// Evaluates the `--env` flags. A bare name takes its value from netctl's environment, or is skipped if
/// unset.
fn resolve_env(flags: &[String]) -> BTreeMap<String, String> {
    let variable = |flag: &String| match flag.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => Some((flag.clone(), std::env::var(flag).ok()?)),
    };
    flags.iter().filter_map(variable).collect()
}

/// Relays input and output until the command ends, and returns the status that netctl should exit with.
async fn relay(mut stream: ExecStream, exec: &Exec) -> io::Result<u8> {
    let (reader, writer) = stream.split();
    let is_raw = exec.stdin && exec.tty.is_some();

    // Only a terminal needs cleaning up. Otherwise signals keep their disposition, as nohup(1) requires.
    let fatal = [Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM];
    let signalled = catch_signals(if is_raw { &fatal } else { &[] })?;
    let _restore = is_raw.then(terminal::RawMode::enter);

    tokio::select! {
        status = print_output(reader) => status,
        Err(e) = send_input(writer, exec) => Err(e),
        signal = signalled => Ok(exit_status_for(signal)),
    }
}

/// Returns the status by which shells report a death by `signal`.
fn exit_status_for(signal: Signal) -> u8 {
    128 + signal as u8
}

/// Catches the signals from now on, and completes with the first.
fn catch_signals(signals: &[Signal]) -> io::Result<impl Future<Output = Signal>> {
    let listen = |number: &Signal| Ok((*number, signal(SignalKind::from_raw(*number as i32))?));
    let mut listeners = signals.iter().map(listen).collect::<io::Result<Vec<_>>>()?;
    Ok(poll_fn(move |cx| {
        let caught = listeners
            .iter_mut()
            .find_map(|(number, listener)| listener.poll_recv(cx).is_ready().then_some(*number));
        caught.map_or(Poll::Pending, Poll::Ready)
    }))
}

/// Sends standard input and changes of the terminal's size. An empty `Stdin` frame marks the end of input.
///
/// Returns `Ok` if the connection breaks, since the exit status may still be on its way.
async fn send_input(mut writer: impl AsyncWrite + Unpin, exec: &Exec) -> io::Result<()> {
    let mut resized = signal(SignalKind::window_change())?;
    let mut input = stdin();
    let mut is_input_open = exec.stdin;

    // The size may have changed while the command started.
    let mut frame = exec
        .tty
        .map_or(ExecFrame::Ping, |_| ExecFrame::Resize(terminal::size()));
    let mut buffer = vec![0; ExecFrame::MAX_PAYLOAD];

    while write_frame(&mut writer, &frame).await.is_ok() {
        frame = tokio::select! {
            length = input.read(&mut buffer), if is_input_open => {
                let length = length?;
                is_input_open = length > 0;
                ExecFrame::Stdin(buffer[..length].to_vec())
            }
            _ = resized.recv(), if exec.tty.is_some() => ExecFrame::Resize(terminal::size()),
            else => break,
        };
    }
    Ok(())
}

/// Prints the command's output, and returns its exit status.
async fn print_output(mut reader: impl AsyncRead + Unpin) -> io::Result<u8> {
    let connection_error = |e| io::Error::other(format!("the connection to its runner ended ({e})"));
    loop {
        let printed = match read_frame(&mut reader).await.map_err(connection_error)? {
            ExecFrame::Stdout(bytes) => write_and_flush(stdout(), &bytes).await,
            ExecFrame::Stderr(bytes) => write_and_flush(stderr(), &bytes).await,
            ExecFrame::Exit(status) => return Ok(status),
            ExecFrame::Error(message) => return Err(io::Error::other(message)),
            ExecFrame::Stdin(_) | ExecFrame::Resize(_) | ExecFrame::Ping => Ok(()),
        };
        match printed {
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(exit_status_for(Signal::SIGPIPE)),
            printed => printed?,
        }
    }
}

async fn write_and_flush(mut writer: impl AsyncWrite + Unpin, bytes: &[u8]) -> io::Result<()> {
    writer.write_all(bytes).await?;
    writer.flush().await
}
