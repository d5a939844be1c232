//! Test helpers shared within this crate.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    path::{Path, PathBuf},
};

use crate::netns;

/// Prefix of test directories; the pid follows.
const PREFIX: &str = "netd-test-";

/// Receives a datagram, retrying if the exit of another test's child process interrupts the wait.
pub(crate) fn hear(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
    loop {
        match socket.recv_from(buffer) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            other => return other,
        }
    }
}

/// A folder below `/run` with namespaces in it; all of it is removed when it goes out of scope. Those of runs that were
/// killed are removed by the next run.
pub(crate) struct Folder(PathBuf);

impl Folder {
    pub(crate) fn new(test: &str) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root");
        static SWEPT: std::sync::Once = std::sync::Once::new();
        SWEPT.call_once(remove_leftovers);
        let path = PathBuf::from(format!("/run/{PREFIX}{}-{test}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Folder(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        remove_tree(&self.0);
    }
}

/// Removes a directory, unmounting the namespaces in it.
fn remove_tree(dir: &Path) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            remove_tree(&path);
        } else if netns::remove(&path).is_err() {
            let _ = std::fs::remove_file(&path);
        }
    }
    let _ = std::fs::remove_dir(dir);
}

/// Removes the directories of test processes that no longer run.
fn remove_leftovers() {
    for entry in std::fs::read_dir("/run").into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid = name
            .to_str()
            .and_then(|name| name.strip_prefix(PREFIX)?.split('-').next());
        if pid.is_some_and(|pid| pid.parse::<u32>().is_ok() && !Path::new("/proc").join(pid).exists()) {
            remove_tree(&entry.path());
        }
    }
}
