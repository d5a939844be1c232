//! Opens and controls pseudo-terminals (ioctl_tty(2)), for tasks and commands that run with a terminal.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::{fs::OpenOptionsExt, process::CommandExt},
    },
    process::Command,
};

use model::api::TerminalSize;
use nix::errno::Errno;

/// Opens a terminal, and returns its master and slave. Unlike those of openpty(3), they are close-on-exec
/// from the start.
pub fn open() -> io::Result<(OwnedFd, OwnedFd)> {
    let master = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NOCTTY)
        .open("/dev/ptmx")?;
    // SAFETY: unlockpt takes a descriptor and touches no memory of ours.
    Errno::result(unsafe { libc::unlockpt(master.as_raw_fd()) })?;

    let flags = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: TIOCGPTPEER takes a number and touches no memory of ours.
    let slave = Errno::result(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCGPTPEER, flags) })?;
    // SAFETY: the call has just returned this descriptor, which nobody else owns.
    Ok((master.into(), unsafe { OwnedFd::from_raw_fd(slave) }))
}

/// Sets the terminal's size. The kernel sends SIGWINCH to its foreground processes.
pub fn resize(master: BorrowedFd<'_>, size: TerminalSize) -> io::Result<()> {
    let size = libc::winsize {
        ws_row: size.rows,
        ws_col: size.columns,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: TIOCSWINSZ reads one `winsize`, which outlives the call.
    Errno::result(unsafe { libc::ioctl(master.as_raw_fd(), libc::TIOCSWINSZ, &raw const size) })?;
    Ok(())
}

/// Makes `slave` the standard streams and the controlling terminal of a command that already calls setsid(2).
pub fn attach(command: &mut Command, slave: &OwnedFd) -> io::Result<()> {
    command
        .stdin(slave.try_clone()?)
        .stdout(slave.try_clone()?)
        .stderr(slave.try_clone()?);

    let set_controlling_terminal = || {
        // SAFETY: TIOCSCTTY takes a number and touches no memory of ours.
        Errno::result(unsafe { libc::ioctl(libc::STDIN_FILENO, libc::TIOCSCTTY, 0) })?;
        Ok(())
    };
    // SAFETY: between fork and exec the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(set_controlling_terminal) };
    Ok(())
}
