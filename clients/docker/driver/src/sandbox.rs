//! Pauses a starting container, so that netd can attach its network namespace before its command runs.
//!
//! Docker calls the namespace a *sandbox*. runc's init process waits in it until it executes the container's command.
//! `attach` stops that process with SIGSTOP, and lets it continue afterwards.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

/// Longest wait for Docker's own setup of the namespace.
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(1);
const RESOLVER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A network namespace, identified by its inode.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sandbox {
    inode: u64,
}

impl Sandbox {
    /// Returns `None` unless a namespace is mounted at `path`.
    pub(crate) fn find(path: impl AsRef<Path>) -> Option<Sandbox> {
        // All namespaces are on the same pseudo file system, so a plain file has another device than ours.
        let file = fs::metadata(path).ok()?;
        let own_namespace = fs::metadata("/proc/self/ns/net").ok()?;
        (file.dev() == own_namespace.dev()).then_some(Sandbox { inode: file.ino() })
    }

    /// Stops runc's process, and waits until Docker has finished its own setup of the namespace.
    ///
    /// The sign for that is the UDP socket of Docker's resolver. Before it opens that, Docker switches IPv6 off, which
    /// would delete netd's addresses.
    pub(crate) async fn hold(self) {
        let Some(pid) = self.runc_processes().find(|pid| kill(*pid, Signal::SIGSTOP).is_ok()) else {
            return;
        };

        let start = Instant::now();
        while start.elapsed() < SETUP_TIMEOUT && is_running(pid) {
            tokio::time::sleep(STOP_POLL_INTERVAL).await;
        }
        if !is_runc(pid) {
            // It became the container's command before the signal arrived, so `release` would not find it.
            let _ = kill(pid, Signal::SIGCONT);
            return;
        }

        while start.elapsed() < SETUP_TIMEOUT && lacks_udp_sockets(pid) {
            tokio::time::sleep(RESOLVER_POLL_INTERVAL).await;
        }
    }

    /// Lets runc's process continue, also if an earlier run of the driver has stopped it.
    pub(crate) fn release(self) {
        for pid in self.runc_processes() {
            // Fails only if the process has ended.
            let _ = kill(pid, Signal::SIGCONT);
        }
    }

    /// Finds runc's init processes in the namespace, highest pid first. They are recognised by their name,
    /// since dockerd and its programs enter the namespace too.
    fn runc_processes(self) -> impl Iterator<Item = Pid> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids: Vec<i32> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect();
        pids.into_iter()
            .rev()
            .map(Pid::from_raw)
            .filter(move |pid| Sandbox::find(format!("/proc/{pid}/ns/net")) == Some(self) && is_runc(*pid))
    }
}

/// Whether the process exists and is not stopped.
fn is_running(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| !status.contains("\nState:\tT"))
}

/// Whether the table of UDP sockets in the process's namespace has only its header line.
fn lacks_udp_sockets(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/net/udp")).is_ok_and(|table| table.lines().count() <= 1)
}

fn is_runc(pid: Pid) -> bool {
    fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"runc:[2:INIT]\n")
}
