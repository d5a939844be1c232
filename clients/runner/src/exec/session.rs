//! Passes frames between a client and its command, and ends the command when the client is gone.

use std::{fs, future::pending, io, pin::Pin, time::Duration};

use kernel::netns::Process;
use model::api::ExecFrame;
use netd_client::{read_frame, write_frame};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, getsid},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::mpsc,
    time::timeout,
};

/// Exit statuses of a shell (POSIX, Shell Command Language 2.8.2).
pub(super) const NOT_EXECUTABLE: u8 = 126;
pub(super) const NOT_FOUND: u8 = 127;

/// Ctrl-D. A terminal has no other end of input.
pub(super) const TERMINAL_EOF: &[u8] = b"\x04";

/// Frames that wait in each direction.
const QUEUE_FRAMES: usize = 2;
/// Interval of pings while the command takes no input.
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// Time between SIGHUP and SIGKILL.
const HANGUP_GRACE: Duration = Duration::from_secs(2);

pub(super) type Input = mpsc::Receiver<ExecFrame>;
pub(super) type Output = mpsc::Sender<ExecFrame>;

/// A command that has been started.
pub(crate) struct Session {
    /// The command's process, which leads a session of its own; `None` if it did not start or has exited.
    leader: Option<Process>,
    command: Pin<Box<dyn Future<Output = anyhow::Result<u8>> + Send>>,
    to_command: mpsc::Sender<ExecFrame>,
    /// Sends into `from_command`, for pings and the exit status.
    output: Output,
    from_command: mpsc::Receiver<ExecFrame>,
}

impl Session {
    /// `run` moves the command's input and output, and returns its exit status.
    pub(super) fn new<F>(leader: Option<Process>, run: impl FnOnce(Input, Output) -> F) -> Session
    where
        F: Future<Output = anyhow::Result<u8>> + Send + 'static,
    {
        let (to_command, input) = mpsc::channel(QUEUE_FRAMES);
        let (output, from_command) = mpsc::channel(QUEUE_FRAMES);
        Session {
            leader,
            command: Box::pin(run(input, output.clone())),
            to_command,
            output,
            from_command,
        }
    }

    /// Returns a session that only prints `why` and exits with `status`.
    pub(super) fn failed(status: u8, why: &str) -> Session {
        let message = format!("{:.1000}\r\n", why.trim_end());
        Session::new(None, move |_, output| async move {
            output.send(ExecFrame::Stderr(message.into_bytes())).await?;
            Ok(status)
        })
    }

    /// Relays frames until the client has closed the connection, and then ends the command if it still runs.
    pub(crate) async fn serve(mut self, client: impl AsyncRead + AsyncWrite) {
        let (from, to) = tokio::io::split(client);
        let run = async {
            let status = self.command.as_mut().await;
            let last = status.map_or_else(
                |e| ExecFrame::Error(format!("{:.1000}", e.to_string())),
                ExecFrame::Exit,
            );
            let _ = self.output.send(last).await;
            pending().await
        };

        tokio::select! {
            () = run => {}
            _ = forward_input(from, &self.to_command, &self.output) => {}
            Err(_) = forward_output(to, &mut self.from_command) => {}
        }

        if let Some(leader) = self.leader {
            let _ = netd_support::sync::spawn_blocking(move || hang_up(&leader)).await;
        }
    }
}

async fn forward_input(
    mut from: impl AsyncRead + Unpin,
    to_command: &mpsc::Sender<ExecFrame>,
    output: &Output,
) -> io::Result<()> {
    loop {
        let frame = read_frame(&mut from).await?;
        // While the command takes no input, we do not read and so cannot see the client's EOF. A failed ping
        // reveals that the client is gone.
        while timeout(PING_INTERVAL, to_command.reserve()).await.is_err() {
            let _ = output.try_send(ExecFrame::Ping);
        }
        // Input after the command's end is dropped.
        let _ = to_command.send(frame).await;
    }
}

async fn forward_output(mut to: impl AsyncWrite + Unpin, frames: &mut mpsc::Receiver<ExecFrame>) -> io::Result<()> {
    while let Some(frame) = frames.recv().await {
        write_frame(&mut to, &frame).await?;
        if matches!(frame, ExecFrame::Exit(_) | ExecFrame::Error(_)) {
            break;
        }
    }
    to.shutdown().await
}

/// Ends a command that still runs. The background processes of a finished one belong to the task.
fn hang_up(leader: &Process) {
    if let Ok(false) = leader.ended(Duration::ZERO) {
        signal_session(leader, Signal::SIGHUP);
        let _ = leader.ended(HANGUP_GRACE);
        signal_session(leader, Signal::SIGKILL);
    }
}

/// Signals every process in the session of `leader`. Its process group would not do, because an interactive
/// shell puts each job into a group of its own.
fn signal_session(leader: &Process, signal: Signal) {
    let session = Pid::from_raw(leader.pid().cast_signed());
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Pid::from_raw));
    for pid in pids.filter(|pid| getsid(Some(*pid)) == Ok(session)) {
        // It may have exited meanwhile.
        let _ = kill(pid, signal);
    }
}
