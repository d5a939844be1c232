//! Rewrites a surviving manager's log so that it has no other managers; see [`State::recover_as_only_manager`].
//!
//! The new log is built in a staging directory, which then changes places with the old one. All of this blocks on
//! the disk.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use cluster::state::{NewNode, Restart, State};
use netd_raft::{log::Disk, node::salvage};
use netd_util::clock::unix_ms;
use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, RenameFlags, renameat2},
};
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};

use super::{Store, StoreError, directory_error, driver};

impl Store {
    /// Builds the log that [`Store::recover`] would, and discards it. The log in `dir` may be open, and is not changed.
    ///
    /// This finds a damaged log, a full disk or a mount point while the manager still runs. The result cannot be kept,
    /// because the manager may accept further entries until it stops.
    pub fn rehearse_recovery(dir: &Path, log_key: [u8; 32], me: &NewNode) -> Result<(), StoreError> {
        if is_mount_point(dir) {
            return Err(StoreError::MountPoint(dir.display().to_string()));
        }

        let state = salvage(ReadOnlyFiles(dir), &log_key, driver::random()?)?;
        StagedLog::build(dir, log_key, state, me).map(drop)
    }

    /// Atomically replaces the log with one that has the same state and only this manager.
    ///
    /// Every error but [`StoreError::ExchangeNotSynced`] leaves the old log in `dir`.
    pub fn recover(dir: &Path, log_key: [u8; 32], me: &NewNode) -> Result<(), StoreError> {
        let state = salvage(Store::files(dir)?, &log_key, driver::random()?)?;
        let staged = StagedLog::build(dir, log_key, state, me)?;
        renameat2(AT_FDCWD, &staged.0, AT_FDCWD, dir, RenameFlags::RENAME_EXCHANGE).map_err(|e| match e {
            Errno::EBUSY => StoreError::MountPoint(dir.display().to_string()),
            _ => directory_error(dir, e.into()),
        })?;

        // Dropping `staged` now deletes the old log. A power cut must not undo the exchange after that.
        if let Err(source) = File::open(dir.join("..")).and_then(|parent| parent.sync_all()) {
            let old_log = staged.0.display().to_string();
            std::mem::forget(staged);
            return Err(StoreError::ExchangeNotSynced { old_log, source });
        }
        Ok(())
    }
}

/// Unlike a comparison of device numbers, this also finds a bind mount. In doubt, it leaves the verdict to the exchange.
fn is_mount_point(dir: &Path) -> bool {
    statx(AT_FDCWD, dir, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::empty())
        .is_ok_and(|status| status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// The staging directory. It is deleted on drop, since it takes room and holds the cluster's secrets.
struct StagedLog(PathBuf);

impl StagedLog {
    fn build(dir: &Path, log_key: [u8; 32], state: Option<State>, me: &NewNode) -> Result<StagedLog, StoreError> {
        let mut state = state.ok_or_else(|| StoreError::Missing(dir.display().to_string()))?;
        let restart = Restart {
            at_ms: unix_ms(),
            ..Restart::default()
        };
        let (_, id) = state
            .recover_as_only_manager(me, restart)
            .map_err(StoreError::Refused)?;

        // Going through the components drops a trailing slash, which would put the directory inside the old log.
        let mut path = dir.components().as_path().as_os_str().to_owned();
        path.push(".anew");
        let staged = StagedLog(path.into());
        staged.remove()?;
        Store::restore(&staged.0, log_key, id, &state)?;
        Ok(staged)
    }

    fn remove(&self) -> Result<(), StoreError> {
        match fs::remove_dir_all(&self.0) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(directory_error(&self.0, e)),
            _ => Ok(()),
        }
    }
}

impl Drop for StagedLog {
    fn drop(&mut self) {
        if let Err(e) = self.remove() {
            tracing::warn!("an unused copy of the log stays: {e}");
        }
    }
}

/// The files of a log that a running manager owns. The repairs that opening a log makes are discarded.
struct ReadOnlyFiles<'a>(&'a Path);

impl Disk for ReadOnlyFiles<'_> {
    fn list(&self) -> io::Result<Vec<String>> {
        fs::read_dir(self.0)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.0.join(name))
    }

    fn create(&mut self, _name: &str, _head: &[u8], _len: u64) -> io::Result<()> {
        Ok(())
    }

    fn write(&mut self, _name: &str, _at: u64, _bytes: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn sync(&mut self, _name: &str) -> io::Result<()> {
        Ok(())
    }

    fn remove(&mut self, _name: &str) -> io::Result<()> {
        Ok(())
    }
}
