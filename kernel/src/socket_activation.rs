//! Tells whether a connection to a Unix socket would make systemd start a daemon, without connecting.
//!
//! A daemon closes its copy of the listening socket when it begins to stop. From then on a connection waits in
//! systemd's copy, and starts the daemon again.
//!
//! netd's clients of dockerd check this first, so that they do not restart a Docker that the operator has
//! stopped.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, Instant},
};

use netd_util::IgnorePoison;

/// Least time between two searches that find no daemon.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// `__SO_ACCEPTCON`, as /proc/net/unix shows it.
const LISTENING_FLAGS: &str = "00010000";

/// Finds out from /proc who holds a daemon's listening socket.
#[derive(Debug)]
pub struct SocketActivation {
    socket: PathBuf,
    /// The start of the daemon's process name.
    daemon: &'static str,
    /// The folder of the service manager in /proc.
    manager: PathBuf,
    cache: Mutex<SearchCache>,
}

#[derive(Debug, Default)]
struct SearchCache {
    /// The daemon's copy of the socket when it was last found. It stays here after the daemon has stopped.
    descriptor: Option<Descriptor>,
    absent: Option<FailedSearch>,
}

/// A search that found no daemon.
#[derive(Debug)]
struct FailedSearch {
    at: Instant,
    manager_listens: bool,
}

/// A process's descriptor of a socket.
#[derive(Debug)]
struct Descriptor {
    /// `/proc/PID/fd/NUMBER`.
    link: PathBuf,
    /// `socket:[INODE]`.
    target: PathBuf,
}

impl Descriptor {
    fn is_open(&self) -> bool {
        fs::read_link(&self.link).is_ok_and(|current| current == self.target)
    }
}

impl SocketActivation {
    pub fn new(socket: &Path, daemon: &'static str) -> SocketActivation {
        SocketActivation {
            socket: socket.to_owned(),
            daemon,
            manager: "/proc/1".into(),
            cache: Mutex::default(),
        }
    }

    /// Whether only systemd listens, so that a connection would start the daemon. False if /proc does not show
    /// that, so that the caller tries to connect.
    pub fn is_asleep(&self) -> bool {
        let mut cache = self.cache.lock().ignore_poison();
        if cache.descriptor.as_ref().is_some_and(Descriptor::is_open) {
            return false;
        }
        if let Some(search) = &cache.absent
            && search.at.elapsed() < SEARCH_INTERVAL
        {
            return search.manager_listens;
        }

        // Finding the daemon reads the name of every process. Skip that if nobody listens, as on a host without it.
        let listeners = self.listeners();
        if listeners.is_empty() {
            cache.absent = Some(FailedSearch {
                at: Instant::now(),
                manager_listens: false,
            });
            return false;
        }
        if let Some(found) = self.daemons().find_map(|process| find_descriptor(&process, &listeners)) {
            cache.descriptor = Some(found);
            cache.absent = None;
            return false;
        }

        let manager_listens = find_descriptor(&self.manager, &listeners).is_some();
        cache.absent = Some(FailedSearch {
            at: Instant::now(),
            manager_listens,
        });
        manager_listens
    }

    /// Whether it is asleep although an earlier call found the daemon.
    pub fn was_stopped(&self) -> bool {
        self.is_asleep() && self.cache.lock().is_ok_and(|cache| cache.descriptor.is_some())
    }

    /// Returns the sockets that listen at the path, in the form `socket:[INODE]` of the links in
    /// `/proc/PID/fd`.
    fn listeners(&self) -> Vec<PathBuf> {
        let Ok(wanted) = fs::canonicalize(&self.socket) else {
            return Vec::new();
        };
        let is_wanted = |path: &Path| {
            path.file_name() == wanted.file_name() && fs::canonicalize(path).is_ok_and(|path| path == wanted)
        };

        // The columns are `Num RefCount Protocol Flags Type St Inode Path`.
        let table = fs::read("/proc/net/unix").unwrap_or_default();
        let listener = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
            [_, _, _, LISTENING_FLAGS, _, _, inode, path] if is_wanted(Path::new(path)) => {
                Some(format!("socket:[{inode}]").into())
            }
            _ => None,
        };
        String::from_utf8_lossy(&table).lines().filter_map(listener).collect()
    }

    /// Returns the /proc directories of the processes with the daemon's name.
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

/// Finds a descriptor of `process` for one of `sockets`. Skips those that are closed meanwhile.
fn find_descriptor(process: &Path, sockets: &[PathBuf]) -> Option<Descriptor> {
    let links = fs::read_dir(process.join("fd"))
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let mut descriptors = links.filter_map(|link| fs::read_link(&link).ok().map(|target| Descriptor { link, target }));
    descriptors.find(|descriptor| sockets.contains(&descriptor.target))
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
            std::thread::sleep(SEARCH_INTERVAL);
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
