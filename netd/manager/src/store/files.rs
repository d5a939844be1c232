//! The log's files on disk, in a directory that only one netd may open at a time.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use netd_raft::log::Disk;
use nix::{
    errno::Errno,
    fcntl::{FallocateFlags, Flock, FlockArg, fallocate},
};

/// Suffix of a file that is still being created.
const TEMP_SUFFIX: &str = ".new";
/// The file that is locked as long as the directory is open.
const LOCK_FILE: &str = "lock";

/// The [`Disk`] of a real Raft log.
pub(super) struct LogFiles {
    dir: PathBuf,
    /// Files open for writing.
    open: BTreeMap<String, File>,
    _lock: Flock<File>,
}

impl LogFiles {
    /// Opens or creates the directory. Fails with [`io::ErrorKind::WouldBlock`] if another process has it open.
    pub(super) fn open(dir: &Path) -> io::Result<LogFiles> {
        if !dir.is_dir() {
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            if let Some(parent) = dir.parent().filter(|p| p.is_dir()) {
                File::open(parent)?.sync_all()?;
            }
        }

        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(dir.join(LOCK_FILE))?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock).map_err(|(_, e)| io::Error::from(e))?;
        let files = LogFiles {
            dir: dir.to_owned(),
            open: BTreeMap::new(),
            _lock: lock,
        };

        // Remove what a crash during `create` has left behind.
        for name in files.names()? {
            if name.ends_with(TEMP_SUFFIX) {
                fs::remove_file(files.dir.join(name))?;
            }
        }
        Ok(files)
    }

    /// Deletes all files of a log that was never fully initialised.
    pub(super) fn wipe(&mut self) -> io::Result<()> {
        for name in self.list()? {
            self.remove(&name)?;
        }
        Ok(())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        fs::read_dir(&self.dir)?
            .filter_map(|e| e.map(|e| e.file_name().into_string().ok()).transpose())
            .collect()
    }

    fn sync_dir(&self) -> io::Result<()> {
        File::open(&self.dir)?.sync_all()
    }

    fn file(&mut self, name: &str) -> io::Result<&File> {
        if !self.open.contains_key(name) {
            let file = OpenOptions::new().write(true).open(self.dir.join(name))?;
            // One segment is written to at a time: the others need no descriptor.
            self.open.clear();
            self.open.insert(name.to_owned(), file);
        }
        self.open.get(name).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Disk for LogFiles {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.names()?;
        names.retain(|n| n != LOCK_FILE && !n.ends_with(TEMP_SUFFIX));
        Ok(names)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.dir.join(name))
    }

    fn create(&mut self, name: &str, head: &[u8], len: u64) -> io::Result<()> {
        let unfinished = self.dir.join(format!("{name}{TEMP_SUFFIX}"));
        if let Err(e) = write_zero_padded(&unfinished, head, len) {
            // On a full disk, the partial file would waste needed space.
            let _ = fs::remove_file(&unfinished);
            return Err(e);
        }
        fs::rename(&unfinished, self.dir.join(name))?;
        self.sync_dir()
    }

    fn write(&mut self, name: &str, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file(name)?.write_all_at(bytes, at)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        self.file(name)?.sync_data()
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.open.remove(name);
        fs::remove_file(self.dir.join(name))?;
        self.sync_dir()
    }
}

/// Durably creates a file of `len` bytes that starts with `head`.
fn write_zero_padded(path: &Path, head: &[u8], len: u64) -> io::Result<()> {
    static ZEROS: [u8; 1 << 16] = [0; 1 << 16];
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    // A full disk shows here, before any zero is written. Other errors mean that the file system cannot reserve room.
    let reserved = fallocate(&file, FallocateFlags::empty(), 0, len.try_into().unwrap_or_default());
    if let Err(full @ (Errno::ENOSPC | Errno::EDQUOT)) = reserved {
        return Err(full.into());
    }
    file.write_all(head)?;

    let mut left = len.saturating_sub(head.len() as u64);
    while left > 0 {
        let n = left.min(ZEROS.len() as u64);
        file.write_all(&ZEROS[..usize::try_from(n).unwrap_or(ZEROS.len())])?;
        left -= n;
    }
    file.sync_all()
}
