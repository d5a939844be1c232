//! One file of a log, current or rotated, with the extent that it had when it was opened.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read, Seek, SeekFrom},
    ops::Range,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use nix::unistd::{Whence, lseek};

use super::{MAX_LINE, clock::LineClock};

/// How many bytes a search for line ends reads at once.
const SEARCH_CHUNK: u64 = 64 << 10;
/// An identity has no more bits than a client's floating-point numbers keep.
const IDENTITY_MASK: u64 = (1 << 53) - 1;

pub(super) struct LogFile {
    file: File,
    path: PathBuf,
    rotation: u64,
    /// Stays the same when the file is renamed.
    pub(super) identity: u64,
    /// The length of the old part that netd-run has freed.
    freed: u64,
    /// The offset of the first whole line.
    pub(super) start: u64,
    pub(super) length: u64,
}

/// Returns the length of the hole with which `file` begins.
fn measure_hole(file: &File) -> u64 {
    lseek(file, 0, Whence::SeekData).map_or(0, i64::unsigned_abs)
}

impl LogFile {
    /// Returns `None` if the file is missing. `rotation` identifies the log's last rotation.
    pub(super) fn open(path: &Path, rotation: u64) -> io::Result<Option<LogFile>> {
        let file = match File::open(path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let metadata = file.metadata()?;
        // A new file often gets the inode of the one that the rotation has deleted.
        let born = metadata
            .created()
            .ok()
            .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let identity = (metadata.ino() ^ born.unwrap_or_default().as_nanos() as u64) & IDENTITY_MASK;

        let freed = measure_hole(&file);
        let cut_line = match freed {
            0 => 0,
            _ => BufReader::new((&file).take(MAX_LINE as u64)).skip_until(b'\n')?,
        };
        Ok(Some(LogFile {
            file,
            path: path.to_owned(),
            rotation,
            identity,
            freed,
            start: freed + cut_line as u64,
            length: metadata.len(),
        }))
    }

    pub(super) fn has_been_trimmed(&self) -> bool {
        measure_hole(&self.file) != self.freed
    }

    /// Reads the timestamps. Call this after reading the content.
    pub(super) fn clock(&self) -> LineClock {
        LineClock::open(&self.path, self.rotation)
    }

    /// Returns the end of what was written before the time `ms`, or of the whole file.
    pub(super) fn end_before(&self, ms: Option<u64>) -> u64 {
        ms.map_or(self.length, |ms| self.clock().bytes_before(ms).min(self.length))
    }

    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut file = &self.file;
        file.seek(SeekFrom::Start(range.start))?;
        let mut bytes = Vec::new();
        file.take(range.end - range.start).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Returns the start of the line that contains offset `at`, or `at` itself for an overlong line.
    pub(super) fn find_line_start(&self, at: u64) -> io::Result<u64> {
        let begin = at.saturating_sub(MAX_LINE as u64);
        Ok(match self.read(begin..at)?.iter().rposition(|byte| *byte == b'\n') {
            Some(newline) => begin + newline as u64 + 1,
            None if begin == 0 => 0,
            None => at,
        })
    }

    /// Returns the offset `count` lines before `end`. If the file has fewer, subtracts them from `count` instead.
    pub(super) fn go_back(&self, end: u64, count: &mut u64) -> io::Result<Option<u64>> {
        if *count == 0 || end <= self.start {
            return Ok((*count == 0).then_some(end));
        }

        // A newline in the last byte begins no line.
        let mut to = end - 1;
        while to > self.start {
            let from = to.saturating_sub(SEARCH_CHUNK).max(self.start);
            let bytes = self.read(from..to)?;
            for (offset, _) in bytes.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n') {
                *count -= 1;
                if *count == 0 {
                    return Ok(Some(from + offset as u64 + 1));
                }
            }
            to = from;
        }
        *count -= 1;
        Ok((*count == 0).then_some(self.start))
    }
}
