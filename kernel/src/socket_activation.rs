//! Tells whether a connection to a Unix socket would make systemd start a daemon, without connecting.
//!
//! A daemon closes its copy of the listening socket when it begins to stop. From then on a connection waits in systemd's
//! copy, and starts the daemon again.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Least time between two searches that find no daemon.
const SEARCHES_APART: Duration = Duration::from_millis(500);
/// `__SO_ACCEPTCON`, as /proc/net/unix shows it.
const LISTENS: &str = "00010000";

#[derive(Debug)]
pub struct SocketActivation {
    socket: PathBuf,
    /// The start of the daemon's process name.
    daemon: &'static str,
    /// The folder of the service manager in /proc.
    manager: PathBuf,
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    /// The daemon's descriptor in /proc when it was last found, and its target.
    descriptor: Option<(PathBuf, PathBuf)>,
    /// The time of the last search that found no daemon, and whether the manager had the socket.
    absent: Option<(Instant, bool)>,
}

impl SocketActivation {
    pub fn new(socket: &Path, daemon: &'static str) -> SocketActivation {
        SocketActivation {
            socket: socket.to_owned(),
            daemon,
            manager: "/proc/1".into(),
            known: Mutex::default(),
        }
    }

    /// Whether systemd listens in the daemon's place.
    pub fn is_asleep(&self) -> bool {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let is_open = |(link, target): &(PathBuf, PathBuf)| fs::read_link(link).is_ok_and(|now| now == *target);
        if known.descriptor.as_ref().is_some_and(is_open) {
            return false;
        }
        if let Some((_, asleep)) = known.absent.filter(|(at, _)| at.elapsed() < SEARCHES_APART) {
            return asleep;
        }
        let listeners = self.listeners();
        // The search reads the name of every process, and a host without the daemon would repeat it for ever.
        if listeners.is_empty() {
            known.absent = Some((Instant::now(), false));
            return false;
        }
        if let Some(found) = self.daemons().find_map(|process| descriptor(&process, &listeners)) {
            (known.descriptor, known.absent) = (Some(found), None);
            return false;
        }
        let asleep = descriptor(&self.manager, &listeners).is_some();
        known.absent = Some((Instant::now(), asleep));
        asleep
    }

    /// Whether it is asleep although an earlier call found the daemon.
    pub fn was_stopped(&self) -> bool {
        self.is_asleep() && self.known.lock().is_ok_and(|known| known.descriptor.is_some())
    }

    /// The sockets that listen at the path, as targets of descriptors.
    fn listeners(&self) -> Vec<PathBuf> {
        let Ok(wanted) = fs::canonicalize(&self.socket) else {
            return Vec::new();
        };
        let is_wanted = |path: &Path| {
            path.file_name() == wanted.file_name() && fs::canonicalize(path).is_ok_and(|path| path == wanted)
        };
        let table = fs::read("/proc/net/unix").unwrap_or_default();
        let listener = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [_, _, _, LISTENS, _, _, inode, path] if is_wanted(Path::new(path)) => {
                Some(format!("socket:[{inode}]").into())
            }
            _ => None,
        };
        String::from_utf8_lossy(&table).lines().filter_map(listener).collect()
    }

    fn daemons(&self) -> impl Iterator<Item = PathBuf> {
        let processes = fs::read_dir("/proc")
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        processes
            .filter(|process| fs::read_to_string(process.join("comm")).is_ok_and(|name| name.starts_with(self.daemon)))
    }
}

fn descriptor(process: &Path, sockets: &[PathBuf]) -> Option<(PathBuf, PathBuf)> {
    let links = fs::read_dir(process.join("fd"))
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let mut targets = links.filter_map(|link| fs::read_link(&link).ok().map(|target| (link, target)));
    targets.find(|(_, target)| sockets.contains(target))
}

#[cfg(test)]
mod tests {
    use std::{
        os::{fd::OwnedFd, unix::net::UnixListener},
        process::Command,
    };

    use super::*;
    use crate::testing::Folder;

    #[test]
    fn a_daemon_is_stopped_from_its_end_until_its_next_start() {
        let folder = Folder::new("activation");
        let path = folder.path().join("socket");
        let activation = SocketActivation {
            manager: "/proc/self".into(),
            ..SocketActivation::new(&path, "sleep")
        };
        let state = || {
            std::thread::sleep(SEARCHES_APART);
            (activation.is_asleep(), activation.was_stopped())
        };
        assert_eq!(state(), (false, false), "nobody listens");
        let listener = OwnedFd::from(UnixListener::bind(&path).unwrap());
        assert_eq!(state(), (true, false), "not started yet");
        for _ in 0..2 {
            let mut daemon = Command::new("sleep")
                .arg("60")
                .stdin(listener.try_clone().unwrap())
                .spawn()
                .unwrap();
            let running = state();
            daemon.kill().unwrap();
            daemon.wait().unwrap();
            assert_eq!(running, (false, false));
            assert!(activation.was_stopped());
        }
    }
}
