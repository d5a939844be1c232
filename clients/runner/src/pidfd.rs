//! Waits for the exit of a process, which need not be a child.

use std::{io, os::fd::AsFd};

use kernel::netns::Process;
use tokio::io::{Interest, unix::AsyncFd};

/// Returns a future that completes when `process` has exited, and that does not borrow it.
///
/// A pidfd is readable once its process has ended (pidfd_open(2)).
#[expect(
    deprecated,
    reason = "its replacement is unsafe and requires what OwnedFd already guarantees: the descriptor stays open"
)]
pub(crate) fn wait_for_exit(process: &Process) -> impl Future<Output = io::Result<()>> + use<> {
    let fd = process.as_fd().try_clone_to_owned();
    async move {
        let fd = AsyncFd::with_interest(fd?, Interest::READABLE)?;
        fd.readable().await.map(drop)
    }
}
