//! Looks up the timestamps of log lines.
//!
//! A task's log holds its raw output, without times. Beside it, netd-run records *stamps*: pairs of a time and
//! the log's length at that time. A line gets the time of the first stamp that covers its end.

use std::{fs, path::Path};

use model::stamps::{self, Times};
use netd_rpc::task_reports::ReadLine;

/// The timestamps of a log file, current or rotated.
pub(super) struct LineClock {
    /// `None` if the log has no readable stamps.
    times: Option<Times>,
    length: u64,
    /// Time of the last write.
    written_ms: u64,
}

impl LineClock {
    /// Reads a file's timestamps. Call this after reading its content. An unreadable file yields no times.
    ///
    /// `rotation` identifies the log's last rotation.
    pub(super) fn open(file: &Path, rotation: u64) -> LineClock {
        let times = stamps::path(file).and_then(|path| Times::open(&path, rotation).ok().flatten());
        let metadata = fs::metadata(file).ok();
        LineClock {
            times,
            length: metadata.as_ref().map_or(0, fs::Metadata::len),
            written_ms: metadata.as_ref().map_or(0, stamps::changed_ms),
        }
    }

    /// Returns the number of bytes written before `since_ms`. Without stamps, the last write decides for all.
    pub(super) fn bytes_before(&self, since_ms: u64) -> u64 {
        match &self.times {
            Some(times) => times.before(since_ms).unwrap_or(0).min(self.length),
            None if self.written_ms < since_ms => self.length,
            None => 0,
        }
    }

    /// Adds times to `lines`, which are pairs of an end offset and a text. The first line starts at `from`.
    pub(super) fn stamp_lines(&self, from: u64, lines: Vec<(u64, String)>) -> Vec<ReadLine> {
        let to = lines.last().map_or(from, |(end, _)| *end);
        let Some(stamps) = self.times.as_ref().and_then(|times| times.between(from, to).ok()) else {
            return lines
                .into_iter()
                .map(|(_, text)| ReadLine { at_ms: None, text })
                .collect();
        };

        let mut stamps = stamps.into_iter().peekable();
        let mut stamped = Vec::with_capacity(lines.len());
        for (end, text) in lines {
            while stamps.next_if(|stamp| stamp.length < end).is_some() {}
            // Lines without a stamp yet get the time of the last write. A time of 0 is unknown.
            let at_ms = stamps.peek().map_or(self.written_ms, |stamp| stamp.at_ms);
            stamped.push(ReadLine {
                at_ms: (at_ms > 0).then_some(at_ms),
                text,
            });
        }
        stamped
    }
}
