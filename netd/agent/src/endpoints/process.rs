//! The process by which an endpoint was attached.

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
    /// In clock ticks since boot.
    start: u64,
    boot: String,
}

impl EndpointProcess {
    /// Returns `Ok(None)` if no such process runs.
    pub(crate) fn identify(pid: u32) -> io::Result<Option<EndpointProcess>> {
        let boot = boot_id()?;
        let process = Process::open(pid).map_err(io::Error::other)?;
        Ok(process.map(|p| EndpointProcess {
            pid,
            start: p.start(),
            boot,
        }))
    }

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

    fn pidfd(&self) -> io::Result<Option<OwnedFd>> {
        if boot_id()? != self.boot {
            return Ok(None);
        }
        let process = Process::find(self.pid, self.start).map_err(io::Error::other)?;
        process.map(|p| p.as_fd().try_clone_to_owned()).transpose()
    }
}
