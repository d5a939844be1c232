//! Deletes the logs of tasks that are gone.
//!
//! Such a log stays for a while, so that a user can still read why its task ended.

use std::{
    collections::BTreeSet,
    fs, io,
    os::unix::fs::MetadataExt,
    time::{Duration, SystemTime},
};

use model::{EndpointId, stamps};

use super::{LogLengths, Logs, none_if_not_found, with_suffix};

/// How long the log of a task that is gone is kept after its last line.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// Limit of their total size, in bytes. The oldest are deleted first.
const MAX_TOTAL_BYTES: u64 = 256 << 20;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The log of a task that is gone. It sorts by age, oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OrphanedLog {
    last_write: SystemTime,
    bytes: u64,
    id: EndpointId,
}

impl Logs {
    /// Deletes expired logs of tasks that are neither `living` nor tracked, and returns how many. Files without
    /// a timestamp file are not ours, and stay.
    pub(super) fn sweep(&self, living: &BTreeSet<EndpointId>) -> io::Result<usize> {
        self.sweep_to(living, SystemTime::now(), MAX_TOTAL_BYTES)
    }

    pub(super) fn sweep_to(&self, living: &BTreeSet<EndpointId>, now: SystemTime, max_bytes: u64) -> io::Result<usize> {
        let lengths = self.lengths();
        let mut orphans = Vec::new();
        for entry in fs::read_dir(self.0.folder.join(stamps::FOLDER))? {
            let name = entry?.file_name();
            let id = name.to_str().and_then(|name| name.strip_suffix(".log")?.parse().ok());
            if let Some(id) = id.filter(|id| !living.contains(id) && !lengths.contains_key(id)) {
                orphans.push(self.measure(id)?);
            }
        }

        // The newest logs get the space first.
        orphans.sort_by(|a, b| b.cmp(a));
        let mut total_bytes = 0u64;
        let mut deleted = 0;
        for log in orphans {
            total_bytes = total_bytes.saturating_add(log.bytes);
            let age = now.duration_since(log.last_write).unwrap_or_default();
            if age > MAX_AGE || total_bytes > max_bytes {
                self.remove(&lengths, &log.id)?;
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    fn measure(&self, id: EndpointId) -> io::Result<OrphanedLog> {
        let mut last_write = SystemTime::UNIX_EPOCH;
        let mut bytes = 0;
        for path in self.files(&id) {
            if let Some(metadata) = none_if_not_found(fs::metadata(path))? {
                last_write = last_write.max(metadata.modified()?);
                // The old part of a process's log takes no space.
                bytes += metadata.len().min(metadata.blocks() * BLOCK_BYTES);
            }
        }
        Ok(OrphanedLog { last_write, bytes, id })
    }

    /// Deletes a log's files. The caller must hold the lock on the lengths, so that no task starts writing meanwhile.
    fn remove(&self, _lengths: &LogLengths, id: &EndpointId) -> io::Result<()> {
        for path in self.files(id) {
            none_if_not_found(fs::remove_file(path))?;
        }
        Ok(())
    }

    /// All files of a log. The timestamp file comes last, because the sweep finds leftovers by it.
    pub(super) fn files(&self, id: &EndpointId) -> Vec<std::path::PathBuf> {
        let times = self.0.folder.join(stamps::FOLDER);
        let mut files = vec![self.owner_path(id)];
        for path in [self.path(id), times.join(format!("{id}.log"))] {
            files.extend([".new", ".1", ""].map(|suffix| with_suffix(&path, suffix)));
        }
        files
    }
}
