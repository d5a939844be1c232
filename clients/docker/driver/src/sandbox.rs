//! A container's network namespace, and the process of runc that waits in it to execute the container's command.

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
const SETUP: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Sandbox {
    inode: u64,
}

impl Sandbox {
    /// Returns `None` unless a namespace is mounted at `path`.
    pub(crate) fn find(path: impl AsRef<Path>) -> Option<Sandbox> {
        let (file, own) = (fs::metadata(path).ok()?, fs::metadata("/proc/self/ns/net").ok()?);
        (file.dev() == own.dev()).then_some(Sandbox { inode: file.ino() })
    }

    /// Stops runc's process, and waits for Docker's resolver. Before that starts, Docker switches IPv6 off, which would
    /// delete netd's addresses.
    pub(crate) async fn hold(self) {
        let Some(pid) = self.runc_processes().find(|pid| kill(*pid, Signal::SIGSTOP).is_ok()) else {
            return;
        };
        let began = Instant::now();
        let runs = |status: String| !status.contains("\nState:\tT");
        while began.elapsed() < SETUP && fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(runs) {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if !is_runc(pid) {
            // It became the container's command before the signal arrived, so `release` would not find it.
            let _ = kill(pid, Signal::SIGCONT);
            return;
        }
        let only_header = |sockets: String| sockets.lines().count() <= 1;
        while began.elapsed() < SETUP && fs::read_to_string(format!("/proc/{pid}/net/udp")).is_ok_and(only_header) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(crate) fn release(self) {
        for pid in self.runc_processes() {
            // Fails only if the process has ended.
            let _ = kill(pid, Signal::SIGCONT);
        }
    }

    /// Highest pid first. The name matters, since dockerd and its programs enter the namespace too.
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

fn is_runc(pid: Pid) -> bool {
    fs::read(format!("/proc/{pid}/comm")).is_ok_and(|name| name == b"runc:[2:INIT]\n")
}
