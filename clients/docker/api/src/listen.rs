//! Opens a listening socket, or takes it over from systemd.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::{
        fs::{DirBuilderExt, FileTypeExt},
        net::{UnixListener, UnixStream},
    },
    path::Path,
    sync::LazyLock,
};

use anyhow::Context;
use nix::sys::stat::{Mode, umask};

/// systemd keeps these open over restarts, so they stay valid in the containers that mount them.
static INHERITED: LazyLock<Vec<UnixListener>> = LazyLock::new(|| {
    let mut passed = listenfd::ListenFd::from_env();
    (0..passed.len())
        .filter_map(|n| passed.take_unix_listener(n).ok()?)
        .collect()
});

/// A new socket is open to its owner only.
pub(crate) fn open(path: &Path) -> anyhow::Result<tokio::net::UnixListener> {
    let has_path = |listener: &&UnixListener| listener.local_addr().is_ok_and(|at| at.as_pathname() == Some(path));
    let listener = INHERITED
        .iter()
        .find(has_path)
        .map_or_else(|| bind(path), UnixListener::try_clone);
    let listener = listener.with_context(|| format!("cannot listen on {}", path.display()))?;
    listener.set_nonblocking(true)?;
    Ok(tokio::net::UnixListener::from_std(listener)?)
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    if let Some(folder) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(folder)?;
    }
    if fs::metadata(path).is_ok_and(|m| m.file_type().is_socket()) && UnixStream::connect(path).is_err() {
        fs::remove_file(path)?;
    }
    // dockerd makes an empty folder if a container that binds the socket starts first.
    let _ = fs::remove_dir(path);
    let before = umask(Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(path);
    umask(before);
    listener
}
