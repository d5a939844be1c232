//! Stores a change log in the run directory, so that watchers can resume after a restart of netd.
//!
//! The file has a magic number, the whole log, and then each later batch. It is rewritten when the batches
//! reach half the log's size. It needs no fsync, because a reboot empties the directory.

use std::{
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::PathBuf,
};

use super::change_log::{Batch, ChangeLog};

const MAGIC: &[u8] = b"netdwch1";
/// The batches may grow to this many bytes, however small the log is.
const MIN_ROOM: usize = 256 << 10;

pub(super) struct Journal {
    pub(super) path: PathBuf,
    /// `None`: the next write replaces the file.
    file: Option<File>,
    /// Bytes that may be appended before the file is replaced.
    room: usize,
}

impl Journal {
    pub(super) fn new(path: PathBuf) -> Journal {
        Journal {
            path,
            file: None,
            room: 0,
        }
    }

    /// Loads the log, or returns `None` if the file is missing or invalid. Skips a half-written last batch, which
    /// no watcher has seen.
    pub(super) fn read(&self) -> Option<ChangeLog> {
        let bytes = fs::read(&self.path).ok()?;
        let (mut log, mut rest) = postcard::take_from_bytes::<ChangeLog>(bytes.strip_prefix(MAGIC)?).ok()?;
        while let Ok((batch, after)) = postcard::take_from_bytes(rest) {
            log.apply(batch);
            rest = after;
        }
        Some(log)
    }

    /// Stores `log`, whose last step was `batch`. A failure removes the file: an outdated one would reuse positions.
    pub(super) fn write(&mut self, log: &ChangeLog, batch: &Batch) -> io::Result<()> {
        self.append(log, batch).inspect_err(|_| {
            self.file = None;
            let _ = fs::remove_file(&self.path);
            let _ = fs::remove_file(self.path.with_extension("new"));
        })
    }

    fn append(&mut self, log: &ChangeLog, batch: &Batch) -> io::Result<()> {
        let bytes = postcard::to_allocvec(batch).map_err(io::Error::other)?;
        match &mut self.file {
            Some(file) if bytes.len() <= self.room => {
                self.room -= bytes.len();
                file.write_all(&bytes)
            }
            _ => self.replace(log),
        }
    }

    /// Replaces the file atomically with one that holds only `log`.
    fn replace(&mut self, log: &ChangeLog) -> io::Result<()> {
        let bytes = postcard::to_allocvec(log).map_err(io::Error::other)?;
        if let Some(directory) = self.path.parent() {
            fs::create_dir_all(directory)?;
        }

        let temporary = self.path.with_extension("new");
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        file.write_all(MAGIC)?;
        file.write_all(&bytes)?;
        fs::rename(temporary, &self.path)?;

        self.file = Some(file);
        self.room = MIN_ROOM.max(bytes.len() / 2);
        Ok(())
    }
}
