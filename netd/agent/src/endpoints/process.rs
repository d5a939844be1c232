//! Tracks the process whose id a client gave to attach an endpoint.
//!
//! Process ids are reused, so the start time and the boot id are stored with the id.

use std::{
    io,
    os::fd::{AsFd, OwnedFd},
};

use kernel::netns::{Process, boot_id};
use serde::{Deserialize, Serialize};
use tokio::io::{Interest, unix::AsyncFd};

/// Identifies a process across restarts of netd and of the machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EndpointProcess {
    pub(crate) pid: u32,
    /// The start time, in clock ticks since boot.
    start: u64,
    boot: String,
}

impl EndpointProcess {
    /// Looks up a running process. Returns `Ok(None)` if there is none with this id.
    pub(crate) fn identify(pid: u32) -> io::Result<Option<EndpointProcess>> {
        let boot = boot_id()?;
        let process = Process::open(pid).map_err(io::Error::other)?;
        Ok(process.map(|process| EndpointProcess {
            pid,
            start: process.start(),
            boot,
        }))
    }

    /// Whether the process has certainly ended. Returns `false` if that cannot be determined.
    pub(crate) fn has_ended(&self) -> bool {
        matches!(self.pidfd(), Ok(None))
    }

    /// Waits for the end of the process.
    pub(crate) async fn wait(&self) -> io::Result<()> {
        if let Some(fd) = self.pidfd()? {
            #[allow(
                deprecated,
                reason = "its replacement is unsafe, and OwnedFd keeps the descriptor open"
            )]
            let fd = AsyncFd::with_interest(fd, Interest::READABLE)?;
            fd.readable().await?.retain_ready();
        }
        Ok(())
    }

    /// Opens a descriptor that becomes readable when the process exits. Returns `Ok(None)` if it is gone.
    fn pidfd(&self) -> io::Result<Option<OwnedFd>> {
        if boot_id()? != self.boot {
            return Ok(None);
        }
        let process = Process::find(self.pid, self.start).map_err(io::Error::other)?;
        process.map(|process| process.as_fd().try_clone_to_owned()).transpose()
    }
}
