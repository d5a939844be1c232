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

/// The sockets that systemd has passed in. It keeps them open over restarts, so they stay valid in the containers
/// that mount them.
static INHERITED: LazyLock<Vec<UnixListener>> = LazyLock::new(|| {
    let mut passed = listenfd::ListenFd::from_env();
    (0..passed.len())
        .filter_map(|index| passed.take_unix_listener(index).ok()?)
        .collect()
});

/// Returns the inherited listener for `path`, or else binds a new socket that is open to its owner only.
pub(crate) fn open(path: &Path) -> anyhow::Result<tokio::net::UnixListener> {
    let inherited = INHERITED.iter().find(|listener| {
        listener
            .local_addr()
            .is_ok_and(|address| address.as_pathname() == Some(path))
    });
    let listener = match inherited {
        Some(listener) => listener.try_clone(),
        None => bind(path),
    };
    let listener = listener.with_context(|| format!("cannot listen on {}", path.display()))?;
    listener.set_nonblocking(true)?;
    Ok(tokio::net::UnixListener::from_std(listener)?)
}

fn bind(path: &Path) -> io::Result<UnixListener> {
    if let Some(directory) = path.parent() {
        DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
    }

    // Remove the socket of an earlier run, but not one on which a process still listens.
    if fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) && UnixStream::connect(path).is_err() {
        fs::remove_file(path)?;
    }
    // dockerd creates an empty directory here if a container that mounts the socket starts first.
    let _ = fs::remove_dir(path);

    // With the umask, the socket has the mode 0600 from its first moment.
    let old_umask = umask(Mode::from_bits_truncate(0o177));
    let listener = UnixListener::bind(path);
    umask(old_umask);
    listener
}
