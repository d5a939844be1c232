//! Notices when Docker's stream of a log may have skipped a file.
//!
//! A stream first reads all stored files, and then follows the current one. At the end of that file it goes on with the
//! one that is current by then, and says nothing of those in between (`daemon/logger/loggerutils/follow.go` of moby).

use std::{
    fs::{self, File},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use netd_util::clock::unix_nanos;
use serde_json::Value;

/// Docker's current file of one log.
pub(super) struct CurrentFile {
    path: PathBuf,
    /// It stays open, so that no later file gets its inode.
    file: File,
    /// Messages from this time on are in this file or a later one. In nanoseconds since 1970.
    since: i64,
}

impl CurrentFile {
    /// Finds the file by Docker's description of its container. Call it before the stream is opened.
    ///
    /// Returns `None` if the file cannot be opened, or if Docker keeps no other. After the rotation of a single file, only
    /// the open stream has its last lines.
    pub(super) fn of(container: &Value) -> Option<CurrentFile> {
        let log_config = &container["HostConfig"]["LogConfig"];
        let directory = || Path::new(container["HostnamePath"].as_str()?).parent();
        let max_files = log_config["Config"]["max-file"].as_str();
        let (path, count) = match log_config["Type"].as_str()? {
            "json-file" => (PathBuf::from(container["LogPath"].as_str()?), max_files.unwrap_or("1")),
            "local" => (directory()?.join("local-logs/container.log"), max_files.unwrap_or("5")),
            // Docker reads the log of a driver that only sends it elsewhere from a cache, whose options it ignores.
            _ => (directory()?.join("container-cached.log"), "5"),
        };
        CurrentFile::open(&path).filter(|_| count != "1")
    }

    fn open(path: &Path) -> Option<CurrentFile> {
        Some(CurrentFile {
            path: path.to_owned(),
            file: File::open(path).ok()?,
            since: 0,
        })
    }

    /// Whether the stream's output so far certainly has no gap. `copied_until` is the time of a message from it.
    pub(super) fn has_no_gap(&mut self, copied_until: i64) -> bool {
        if self.is_at(&self.path) {
            return true;
        }
        let Some(next) = CurrentFile::open(&self.path) else {
            return false;
        };

        // One rotation is harmless if the stream has got to the file that it has replaced.
        let is_harmless = self.is_at(&self.path.with_added_extension("1")) && copied_until >= self.since;
        *self = CurrentFile {
            since: unix_nanos() as i64,
            ..next
        };
        is_harmless
    }

    fn is_at(&self, path: &Path) -> bool {
        let inodes = [self.file.metadata(), fs::metadata(path)].map(|found| found.map(|found| found.ino()));
        matches!(inodes, [Ok(own), Ok(there)] if own == there)
    }
}
