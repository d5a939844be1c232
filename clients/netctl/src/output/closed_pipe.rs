//! Ends a command that follows something when nobody reads its output any more, as in `netctl events | head`.

use std::{io, os::fd::AsFd, thread};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use tokio::sync::oneshot;

use crate::CommandResult;

/// Runs `command`, and ends it with success as soon as the reader of standard output has gone. `command` must change
/// nothing, since it can end at any point.
///
/// A failed write would show that too late: a quiet log may never have another line.
pub(crate) async fn while_stdout_is_read(command: impl Future<Output = CommandResult>) -> CommandResult {
    let (notify, closed) = oneshot::channel();
    thread::spawn(move || {
        if wait_until_closed().is_ok() {
            // The command may have ended by itself.
            let _ = notify.send(());
        }
    });

    tokio::select! {
        result = command => result,
        Ok(()) = closed => Ok(()),
    }
}

/// Blocks until standard output has an error or a hangup, which poll(2) reports without being asked. A file has neither.
fn wait_until_closed() -> nix::Result<()> {
    let stdout = io::stdout();
    loop {
        match poll(
            &mut [PollFd::new(stdout.as_fd(), PollFlags::empty())],
            PollTimeout::NONE,
        ) {
            Err(Errno::EINTR) => {}
            result => return result.map(drop),
        }
    }
}
