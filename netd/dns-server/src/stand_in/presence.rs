//! File locks by which netd, netd-run and the stand-in see each other.
//!
//! The kernel releases a lock when its holder dies, and wakes whoever waits for it. So netd-run notices a crash at
//! once without polling. The files are never removed, since a waiter would keep the old one.

use std::{
    fs::{DirBuilder, File, TryLockError},
    io,
    os::unix::fs::DirBuilderExt,
    path::Path,
    time::Duration,
};

use super::DIRECTORY;

/// A check of a lock holds it for a moment, so taking it may need several tries.
const TRIES: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// What the holder of a lock states.
#[derive(Debug, Clone, Copy)]
pub(super) enum Presence {
    /// A netd runs that can bind its ports beside the stand-in. Only the previous release's netd-run asks.
    Daemon,
    /// netd listens in the namespaces.
    DaemonServing,
    /// A netd-run runs that will start a stand-in.
    Launcher,
    StandIn,
    /// The stand-in listens in the namespaces.
    StandInServing,
}

impl Presence {
    fn open(self, run_dir: &Path) -> io::Result<File> {
        let name = match self {
            Presence::Daemon => "daemon.lock",
            Presence::DaemonServing => "daemon-serving.lock",
            Presence::Launcher => "launcher.lock",
            Presence::StandIn => "stand-in.lock",
            Presence::StandInServing => "stand-in-serving.lock",
        };
        File::options()
            .append(true)
            .create(true)
            .open(run_dir.join(DIRECTORY).join(name))
    }

    /// Takes the lock until the result is dropped. Fails with `WouldBlock` if another process keeps it.
    pub(super) fn hold(self, run_dir: &Path) -> io::Result<File> {
        let file = self.open(run_dir)?;
        for _ in 0..TRIES {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_PAUSE),
                Err(TryLockError::Error(e)) => return Err(e),
            }
        }
        Err(io::ErrorKind::WouldBlock.into())
    }

    pub(super) fn is_held(self, run_dir: &Path) -> bool {
        let Ok(file) = self.open(run_dir) else { return false };
        let is_held = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        // Closing would not suffice while a task that netd-run is starting has a copy of the descriptor.
        let _ = file.unlock();
        is_held
    }

    /// Blocks until nobody holds the lock.
    pub(super) fn wait_for_release(self, run_dir: &Path) -> io::Result<()> {
        let file = self.open(run_dir)?;
        file.lock_shared()?;
        file.unlock()
    }
}

/// Tells a stand-in of the previous release that it may keep its sockets while this netd starts. netd must call this
/// before it opens its API's socket, and keep the result.
///
/// After a failure, the stand-in only ends early.
pub fn announce_daemon(run_dir: &Path) -> io::Result<File> {
    std::fs::create_dir_all(run_dir)?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(run_dir.join(DIRECTORY))?;
    Presence::Daemon.hold(run_dir)
}
