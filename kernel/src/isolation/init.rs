//! The init process of a task: forwards signals, reaps orphans, and copies a terminal to standard output.

use std::{
    fs::File,
    io::{self, Read, Write},
    os::{
        fd::{AsFd, AsRawFd},
        unix::process::{CommandExt, ExitStatusExt},
    },
    process::{Command, ExitStatus},
};

use model::api::TerminalSize;
use nix::{
    errno::Errno,
    fcntl::{FcntlArg, OFlag, fcntl},
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        prctl,
        signal::SigSet,
        signalfd::{SfdFlags, SignalFd},
    },
};

use crate::pty;

/// Bytes to copy between two checks for signals. More than a terminal buffers.
const MAX_COPY_BYTES: u64 = 256 << 10;

/// Runs the command to its end. The caller must have one thread and lead its session.
pub fn run(mut command: Command, with_terminal: bool) -> io::Result<ExitStatus> {
    prctl::set_name(c"netd-init")?;
    prctl::set_child_subreaper(true)?;
    SigSet::all().thread_block()?;
    let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;

    // `command` keeps the slave open, so the master never reports a hangup.
    let terminal = if with_terminal {
        Some(open_terminal(&mut command)?)
    } else {
        None
    };
    let prepare = move || {
        if with_terminal {
            // SAFETY: both calls take numbers and touch no memory of ours.
            Errno::result(unsafe { libc::tcsetpgrp(libc::STDIN_FILENO, libc::getpid()) })?;
        }
        Ok(SigSet::empty().thread_set_mask()?)
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.process_group(0).pre_exec(prepare) };
    let child = command.spawn()?.id().cast_signed();

    loop {
        let mut fds = vec![PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        if let Some(terminal) = &terminal {
            fds.push(PollFd::new(terminal.as_fd(), PollFlags::POLLIN));
        }
        match poll(&mut fds, PollTimeout::NONE) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(e) => return Err(e.into()),
        }

        forward_signals(&signals, child)?;
        let ended = reap_children(child);
        if let Some(terminal) = &terminal {
            copy_output(terminal);
        }
        if let Some(status) = ended {
            return Ok(status);
        }
    }
}

/// Makes a new terminal control this session, and gives it to `command` as its streams. Returns the master.
fn open_terminal(command: &mut Command) -> io::Result<File> {
    let (master, slave) = pty::open()?;
    pty::resize(master.as_fd(), TerminalSize { rows: 24, columns: 80 })?;
    fcntl(&master, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    // SAFETY: TIOCSCTTY takes a number and touches no memory of ours.
    Errno::result(unsafe { libc::ioctl(slave.as_raw_fd(), libc::TIOCSCTTY, 0) })?;
    command
        .stdin(slave.try_clone()?)
        .stdout(slave.try_clone()?)
        .stderr(slave);
    Ok(master.into())
}

/// Passes all pending signals but SIGCHLD on to the process group of `child`.
fn forward_signals(signals: &SignalFd, child: i32) -> io::Result<()> {
    while let Some(signal) = signals.read_signal()? {
        let number = signal.ssi_signo.cast_signed();
        if number != libc::SIGCHLD {
            // SAFETY: killpg takes two numbers and touches no memory of ours.
            unsafe { libc::killpg(child, number) };
        }
    }
    Ok(())
}

/// Reaps the processes that have ended. Returns the status of `child` if it is one of them.
fn reap_children(child: i32) -> Option<ExitStatus> {
    let mut status = 0;
    loop {
        // SAFETY: waitpid writes one number, which outlives the call.
        match unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG) } {
            ..=0 => return None,
            pid if pid == child => return Some(ExitStatus::from_raw(status)),
            _ => {}
        }
    }
}

fn copy_output(terminal: &File) {
    let mut bytes = Vec::new();
    // Ends with EAGAIN, and keeps the bytes before it.
    let _ = terminal.take(MAX_COPY_BYTES).read_to_end(&mut bytes);
    // A full disk must not stop the task.
    let _ = io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush());
}
