//! Reads a task's log in chunks, across rotations.
//!
//! netd-run renames `FILE` to `FILE.1` when it grows too large, or frees its old part. A [`LogPosition`] consists of the
//! identity of one of the two files, called the *cut*, and an offset in it. Timestamps come from a separate file that
//! netd-run keeps.

mod clock;
mod file;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::{Path, PathBuf},
};

use file::LogFile;
use model::{
    EndpointId,
    api::LogPosition,
    stamps::{aside, cut_of},
};
use netd_rpc::task_reports::{LogFrom, LogPart};

/// Longer lines are split. In bytes.
const MAX_LINE: usize = 16 << 10;
/// The smallest read, in bytes. It always holds a whole line, so each read makes progress.
const MIN_CHUNK: usize = 2 * MAX_LINE;

/// A task's log, and where to start reading it.
pub(crate) struct LogSource {
    pub(crate) id: EndpointId,
    pub(crate) from: LogFrom,
    /// `None` if the task's runner has reported no log file.
    pub(crate) path: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadLimits {
    /// The earliest time to include, in ms since 1970. Lines without a timestamp count as older. If a file has no
    /// timestamps at all, its last write decides.
    pub since_ms: Option<u64>,
    /// A tail ends with the last line written before this time, unless the log is followed.
    pub tail_before_ms: Option<u64>,
    /// Approximate limit of the total size, in bytes.
    pub max: usize,
    /// Holds back an unterminated last line.
    pub follow: bool,
}

/// What to do with a last line that has no newline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartialLine {
    Include,
    /// Leave it to the next read, which may find its rest.
    HoldBack,
}

/// Complete lines, each with its end offset.
#[derive(Default)]
struct Lines {
    all: Vec<(u64, String)>,
    /// The offset after the last line.
    end: u64,
}

impl Lines {
    /// Splits `bytes`, read at offset `at`, into lines.
    fn split(bytes: &[u8], at: u64, partial: PartialLine) -> Lines {
        let mut lines = Lines {
            all: Vec::new(),
            end: at,
        };
        let mut taken = 0;
        while let Some(rest) = bytes.get(taken..).filter(|rest| !rest.is_empty()) {
            let end = rest.iter().take(MAX_LINE).position(|byte| *byte == b'\n');
            let (line, used) = match end {
                Some(end) => (rest.get(..end), end + 1),
                None if rest.len() >= MAX_LINE => (rest.get(..MAX_LINE), MAX_LINE),
                None if partial == PartialLine::Include => (Some(rest), rest.len()),
                None => break,
            };
            let text = String::from_utf8_lossy(line.unwrap_or_default());
            taken += used;
            lines.end = at + u64::try_from(taken).unwrap_or(u64::MAX);
            lines.all.push((lines.end, text.trim_end_matches('\r').to_owned()));
        }
        lines
    }
}

/// Reads a piece of a log. The result says where to continue, and whether more is there already.
pub fn read(path: &Path, from: LogFrom, limits: ReadLimits) -> io::Result<LogPart> {
    loop {
        let rotation = cut_of(path)?;
        let mut files = Vec::from_iter(LogFile::open(&aside(path), rotation)?);
        let rotated_count = files.len();
        files.extend(LogFile::open(path, rotation)?);
        let part = read_files(&files, rotated_count, from, limits)?;

        // If netd-run has trimmed the log meanwhile, the piece may have a gap or wrong times.
        if cut_of(path)? == rotation && !files.iter().any(LogFile::has_been_trimmed) {
            return Ok(part);
        }
    }
}

/// `files` has the older one first. Those from index `rotated_count` on may still grow.
fn read_files(files: &[LogFile], rotated_count: usize, from: LogFrom, limits: ReadLimits) -> io::Result<LogPart> {
    let (first, mut at) = match from {
        LogFrom::Start => find_since(files, limits.since_ms)?,
        LogFrom::Tail(count) => find_tail(files, count, limits)?.max(find_since(files, limits.since_ms)?),
        // If the position's file is gone, all that is left follows it.
        LogFrom::At(position) => files
            .iter()
            .position(|file| file.identity == position.cut)
            .map_or((0, 0), |index| (index, position.at)),
    };

    let mut part = LogPart {
        lines: Vec::new(),
        position: LogPosition::default(),
        more: false,
    };
    let mut room = limits.max;
    for (index, file) in files.iter().enumerate().skip(first) {
        // An offset beyond the end means that somebody has truncated the file.
        at = if at > file.length { 0 } else { at }.max(file.start);
        let end = file
            .end_before(limits.tail_before_ms.filter(|_| !limits.follow))
            .max(at);
        let bytes = file.read(at..end.min(at.saturating_add(room.max(MIN_CHUNK) as u64)))?;

        part.more = !bytes.is_empty() && at + (bytes.len() as u64) < end;
        let partial = match part.more || (limits.follow && index >= rotated_count) {
            true => PartialLine::HoldBack,
            false => PartialLine::Include,
        };
        let chunk = Lines::split(&bytes, at, partial);
        part.lines.extend(file.clock().stamp_lines(at, chunk.all));
        part.position = LogPosition {
            cut: file.identity,
            at: chunk.end,
        };
        if part.more || end < file.length {
            break;
        }
        (at, room) = (0, room.saturating_sub(bytes.len()));
    }
    Ok(part)
}

/// Returns the file's index and the offset of the first line that was written at or after `since_ms`.
fn find_since(files: &[LogFile], since_ms: Option<u64>) -> io::Result<(usize, u64)> {
    for (index, file) in files.iter().enumerate().filter(|_| since_ms.is_some()) {
        let older = file.end_before(since_ms);
        if older < file.length || index + 1 == files.len() {
            return Ok((index, file.find_line_start(older)?));
        }
    }
    Ok((0, 0))
}

/// Returns the file's index and the offset of the first of the last `count` lines.
fn find_tail(files: &[LogFile], mut count: u64, limits: ReadLimits) -> io::Result<(usize, u64)> {
    for (index, file) in files.iter().enumerate().rev() {
        let mut end = file.end_before(limits.tail_before_ms);
        if limits.follow && index + 1 == files.len() {
            end = file.find_line_start(end)?;
        }
        if let Some(at) = file.go_back(end, &mut count)? {
            return Ok((index, at));
        }
    }
    Ok((0, 0))
}
