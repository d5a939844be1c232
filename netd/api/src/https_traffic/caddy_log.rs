//! Reads the access log that Caddy writes into the tmpfs of its container, across rotations.
//!
//! The container faces the internet, so its files are not trusted: no symbolic link is followed, and only regular
//! files are read.

use std::{
    fs::{self, File},
    io::{self, Read},
    os::{
        fd::AsRawFd,
        unix::fs::{DirEntryExt, MetadataExt, OpenOptionsExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use kernel::netns::Process;
use netd_https::traffic::{LOG_DIRECTORY, LOG_FILE, proxy_directory};

/// The most bytes of one read.
const CHUNK_BYTES: usize = 256 << 10;
/// A longer line is dropped. Caddy writes none, since it would exceed a whole file.
const MAX_LINE_BYTES: usize = 8 << 20;
/// Caddy keeps four files. Further entries of the directory are ignored.
const MAX_FILES: usize = 64;

/// The log of one task. It remains readable after the container has gone.
pub(super) struct CaddyLog {
    process: Process,
    files: RolledFiles,
}

impl CaddyLog {
    /// Opens the log of the task with this process id. Returns `None` if it has ended, or has written no log yet.
    pub(super) fn open(pid: u32) -> io::Result<Option<CaddyLog>> {
        let Some(process) = Process::open(pid).map_err(io::Error::other)? else {
            return Ok(None);
        };
        // Only the last component can be a link of the task's making: the rest is a mount point in a read-only root.
        let path = format!("/proc/{pid}/root{}/{LOG_DIRECTORY}", proxy_directory());
        let files = RolledFiles::open(Path::new(&path))?;
        Ok(files.map(|files| CaddyLog { process, files }))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.process.ended(Duration::ZERO).unwrap_or(true)
    }

    /// Returns the next whole lines, which may be none yet, or `None` at the end of the log.
    pub(super) fn read_lines(&mut self) -> io::Result<Option<Vec<u8>>> {
        self.files.read_lines()
    }

    /// Whether the last read has left something unread.
    pub(super) fn is_behind(&self) -> bool {
        self.files.is_behind
    }
}

/// A directory with [`LOG_FILE`] and its predecessors, and a position in them.
struct RolledFiles {
    directory: File,
    current: Option<File>,
    /// The start of a line whose end has not been read yet.
    partial_line: Vec<u8>,
    is_behind: bool,
}

impl RolledFiles {
    fn open(path: &Path) -> io::Result<Option<RolledFiles>> {
        let directory = open_without_link(path, libc::O_DIRECTORY)?;
        Ok(directory.map(|directory| RolledFiles {
            directory,
            current: None,
            partial_line: Vec::new(),
            is_behind: false,
        }))
    }

    fn read_lines(&mut self) -> io::Result<Option<Vec<u8>>> {
        // The successor is looked up first. If there is one, the current file no longer grows, so its end is final.
        let successor = self.open_successor()?;

        let mut lines = std::mem::take(&mut self.partial_line);
        let length = match &mut self.current {
            Some(file) => file.take(CHUNK_BYTES as u64).read_to_end(&mut lines)?,
            None => 0,
        };
        self.is_behind = length == CHUNK_BYTES || successor.is_some();

        let end_of_lines = lines.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        self.partial_line = lines.split_off(end_of_lines);
        if self.partial_line.len() > MAX_LINE_BYTES {
            self.partial_line.clear();
        }
        if length < CHUNK_BYTES && successor.is_some() {
            self.current = successor;
            self.partial_line.clear();
        }
        Ok((length > 0 || self.is_behind).then_some(lines))
    }

    /// Opens the file after the current one. That is the oldest if Caddy has deleted the current one already.
    fn open_successor(&self) -> io::Result<Option<File>> {
        let files = self.list()?;
        let current_inode = self.current.as_ref().map(File::metadata).transpose()?;
        let current_inode = current_inode.map(|metadata| (metadata.ino(), metadata.nlink()));

        let index = match current_inode {
            None | Some((_, 0)) => 0,
            Some((current, _)) => match files.iter().position(|(_, inode)| *inode == current) {
                Some(index) => index + 1,
                // A listing can miss a file that is being renamed.
                None => return Ok(None),
            },
        };
        let Some((path, inode)) = files.get(index) else {
            return Ok(None);
        };
        let Some(file) = open_without_link(path, libc::O_NONBLOCK)? else {
            return Ok(None);
        };

        // After a rotation since the listing, the name leads to a later file. The next call finds the right one.
        let metadata = file.metadata()?;
        Ok((metadata.is_file() && metadata.ino() == *inode).then_some(file))
    }

    /// Lists the paths and inode numbers of the log's files, the oldest first.
    fn list(&self) -> io::Result<Vec<(PathBuf, u64)>> {
        let stem = LOG_FILE.trim_end_matches(".log");
        let mut files = Vec::new();
        for entry in fs::read_dir(format!("/proc/self/fd/{}", self.directory.as_raw_fd()))?.take(MAX_FILES) {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(stem) && entry.file_type()?.is_file() {
                files.push((entry.path(), entry.ino()));
            }
        }
        files.sort();
        Ok(files)
    }
}

/// Opens `path` for reading, and fails if its last component is a symbolic link. Returns `None` if it does not exist.
fn open_without_link(path: &Path, flags: i32) -> io::Result<Option<File>> {
    match File::options()
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | flags)
        .open(path)
    {
        Ok(file) => Ok(Some(file)),
        // The second error comes from a process that is ending.
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(None),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::https_traffic::test_directory::TestDirectory;

    fn append(directory: &Path, text: &str) {
        let file = File::options().append(true).create(true).open(directory.join(LOG_FILE));
        file.unwrap().write_all(text.as_bytes()).unwrap();
    }

    fn roll(directory: &Path, number: u32) -> PathBuf {
        let rolled = directory.join(format!("access-2026-12-30T10-00-0{number}.000-size.log"));
        fs::rename(directory.join(LOG_FILE), &rolled).unwrap();
        rolled
    }

    fn read_all(files: &mut RolledFiles) -> String {
        let pieces = std::iter::from_fn(|| files.read_lines().unwrap());
        String::from_utf8(pieces.flatten().collect()).unwrap()
    }

    #[test]
    fn each_line_is_read_once_across_rotations() {
        let directory = TestDirectory::new("rotations");
        let directory = directory.0.as_path();
        append(directory, "1\n2");
        let mut files = RolledFiles::open(directory).unwrap().unwrap();
        assert_eq!(read_all(&mut files), "1\n");

        append(directory, "2\n");
        let oldest = roll(directory, 1);
        let long = "3\n".repeat(CHUNK_BYTES);
        append(directory, &long);
        roll(directory, 2);
        append(directory, "4\n");
        fs::remove_file(oldest).unwrap();
        assert!(read_all(&mut files) == format!("22\n{long}4\n"));
        assert_eq!(read_all(&mut files), "");
    }

    #[test]
    fn links_are_not_followed() {
        let directory = TestDirectory::new("links");
        let directory = directory.0.as_path();
        fs::write(directory.join("private"), "secret\n").unwrap();
        std::os::unix::fs::symlink("private", directory.join(LOG_FILE)).unwrap();
        std::os::unix::fs::symlink(".", directory.join("link")).unwrap();

        assert_eq!(read_all(&mut RolledFiles::open(directory).unwrap().unwrap()), "");
        assert!(RolledFiles::open(&directory.join("link")).is_err());
    }
}
