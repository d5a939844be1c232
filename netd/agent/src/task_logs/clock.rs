//! Looks up the timestamps of log lines.

use std::{fs, path::Path};

use model::stamps::{self, Times};
use netd_rpc::task_reports::ReadLine;

/// The timestamps of a log file, current or rotated.
pub(super) struct LineClock {
    times: Option<Times>,
    length: u64,
    /// Time of the last write.
    written_ms: u64,
}

impl LineClock {
    /// Reads a file's timestamps. Call this after reading its content. An unreadable file yields no times.
    pub(super) fn open(file: &Path, cut: u64) -> LineClock {
        let times = stamps::path(file).and_then(|path| Times::open(&path, cut).ok().flatten());
        let now = fs::metadata(file).ok();
        LineClock {
            times,
            length: now.as_ref().map_or(0, fs::Metadata::len),
            written_ms: now.as_ref().map_or(0, stamps::changed_ms),
        }
    }

    /// File size in bytes.
    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// The number of bytes written before `since_ms`.
    pub(super) fn bytes_before(&self, since_ms: u64) -> u64 {
        match &self.times {
            Some(times) => times.before(since_ms).unwrap_or(0).min(self.length),
            None if self.written_ms < since_ms => self.length,
            None => 0,
        }
    }

    /// Timestamps each line by its end offset. The first line starts at `from`.
    pub(super) fn stamp_lines(&self, from: u64, lines: Vec<(u64, String)>) -> Vec<ReadLine> {
        let to = lines.last().map_or(from, |l| l.0);
        let stamps = self.times.as_ref().and_then(|t| t.between(from, to).ok());
        let mut stamps = stamps.map(|s| s.into_iter().peekable());
        let stamped = lines.into_iter().map(|(end, text)| {
            let at_ms = stamps.as_mut().and_then(|stamps| {
                while stamps.next_if(|s| s.length < end).is_some() {}
                // Lines without a stamp yet get the time of the last write.
                let at_ms = stamps.peek().map_or(self.written_ms, |s| s.at_ms);
                Some(at_ms).filter(|at| *at > 0)
            });
            ReadLine { at_ms, text }
        });
        stamped.collect()
    }
}
