//! Reads a task's log in chunks, across rotations.
//!
//! netd-run moves the content of `FILE` to `FILE.1` when it grows too large. A [`LogPosition`] consists of the
//! identity of `FILE.1`, called the *cut*, and an offset in `FILE`. If the cut has changed since, the offset
//! refers to `FILE.1`. Timestamps come from a separate file that netd-run keeps.

mod clock;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
};

use clock::LineClock;
use model::{
    EndpointId,
    api::LogPosition,
    stamps::{aside, cut_of},
};
use netd_rpc::task_reports::{LogFrom, LogPart, ReadLine};

/// Longer lines are split. In bytes.
const MAX_LINE: usize = 16 << 10;
/// The smallest read, in bytes. It always holds a whole line, so each read makes progress.
const MIN_CHUNK: usize = 2 * MAX_LINE;
/// A cut that matches no rotation, so a position with it refers to the rotated file.
const IN_ROTATED_FILE: u64 = u64::MAX;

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
    /// A tail ends with the last line written before this time.
    pub tail_before_ms: Option<u64>,
    /// Approximate limit of the total size, in bytes.
    pub max: usize,
    /// Holds back an unterminated last line.
    pub follow: bool,
}

/// Reads up to `max` bytes at `at`, and returns whether that reached the end. A missing file is empty.
fn read_chunk(path: &Path, at: u64, max: usize) -> io::Result<(Vec<u8>, bool)> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok((Vec::new(), true)),
        Err(e) => return Err(e),
    };
    file.seek(SeekFrom::Start(at))?;
    let mut bytes = Vec::new();
    let max = u64::try_from(max).unwrap_or(u64::MAX);
    let length = file.take(max).read_to_end(&mut bytes)?;
    Ok((bytes, u64::try_from(length).unwrap_or(u64::MAX) < max))
}

/// What to do with a last line that has no newline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartialLine {
    Include,
    /// Leave it to the next read, which may find its rest.
    HoldBack,
}

impl ReadLimits {
    /// How to treat the end of the current file, to which the task may still append.
    fn partial_line(self) -> PartialLine {
        if self.follow {
            PartialLine::HoldBack
        } else {
            PartialLine::Include
        }
    }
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
    let rotated_path = aside(path);
    let cut = cut_of(path)?;
    let max = limits.max.max(MIN_CHUNK);
    let mut position = match (from, limits.since_ms) {
        (LogFrom::Tail(count), _) => return tail(path, count, ReadLimits { max, ..limits }),
        (LogFrom::Start, None) => LogPosition {
            cut: IN_ROTATED_FILE,
            at: 0,
        },
        (LogFrom::Start, Some(since_ms)) => first_since(path, cut, since_ms)?,
        (LogFrom::At(position), _) => position,
    };

    let mut lines = Vec::new();
    let mut room = max;
    if position.cut != cut {
        // Finish the rotated file first. It no longer grows, so its last line is final.
        let (bytes, at_end) = read_chunk(&rotated_path, position.at, max)?;
        let partial = if at_end {
            PartialLine::Include
        } else {
            PartialLine::HoldBack
        };
        let chunk = Lines::split(&bytes, position.at, partial);
        lines = LineClock::open(&rotated_path, cut).stamp_lines(position.at, chunk.all);
        if !at_end {
            position.at = chunk.end;
            return Ok(LogPart {
                lines,
                position,
                more: true,
            });
        }
        position = LogPosition { cut, at: 0 };
        room = max.saturating_sub(bytes.len()).max(MIN_CHUNK);
    }

    let (bytes, at_end) = read_chunk(path, position.at, room)?;
    let partial = if at_end {
        limits.partial_line()
    } else {
        PartialLine::HoldBack
    };
    let chunk = Lines::split(&bytes, position.at, partial);
    lines.extend(LineClock::open(path, cut).stamp_lines(position.at, chunk.all));
    position.at = chunk.end;
    Ok(LogPart {
        lines,
        position,
        more: !at_end,
    })
}

/// The position of the first line written at or after `since_ms`.
fn first_since(path: &Path, cut: u64, since_ms: u64) -> io::Result<LogPosition> {
    let rotated_path = aside(path);
    let rotated = LineClock::open(&rotated_path, cut);
    let older = rotated.bytes_before(since_ms);
    if older < rotated.length() {
        let at = line_start(&rotated_path, older)?;
        return Ok(LogPosition {
            cut: IN_ROTATED_FILE,
            at,
        });
    }
    let at = line_start(path, LineClock::open(path, cut).bytes_before(since_ms))?;
    Ok(LogPosition { cut, at })
}

/// The start of the line that contains offset `at`, or `at` itself for an overlong line.
fn line_start(path: &Path, at: u64) -> io::Result<u64> {
    let begin = at.saturating_sub(u64::try_from(MAX_LINE).unwrap_or(0));
    let (bytes, _) = read_chunk(path, begin, usize::try_from(at - begin).unwrap_or(0))?;
    let end = bytes.iter().rposition(|byte| *byte == b'\n').map(|newline| newline + 1);
    Ok(match end {
        Some(end) => begin + u64::try_from(end).unwrap_or(0),
        None if begin == 0 => 0,
        None => at,
    })
}

/// The last lines of one file.
struct FileTail {
    lines: Vec<ReadLine>,
    /// The offset after the last line.
    end: u64,
    /// Whether `lines` begin at the start of the file.
    is_whole_file: bool,
}

fn read_file_tail(path: &Path, cut: u64, limits: ReadLimits, partial: PartialLine) -> io::Result<FileTail> {
    let clock = LineClock::open(path, cut);
    let length = limits
        .tail_before_ms
        .map_or(clock.length(), |ms| clock.bytes_before(ms));
    let begin = length.saturating_sub(u64::try_from(limits.max).unwrap_or(u64::MAX));
    let (bytes, _) = read_chunk(path, begin, usize::try_from(length - begin).unwrap_or(limits.max))?;

    // A chunk from the middle of the file may begin within a line.
    let skip = match begin {
        0 => 0,
        _ => bytes
            .iter()
            .position(|byte| *byte == b'\n')
            .map_or(0, |newline| newline + 1),
    };
    let at = begin + u64::try_from(skip).unwrap_or(0);
    let mut lines = Lines::split(bytes.get(skip..).unwrap_or_default(), at, partial);

    // Timestamps must be read after the content.
    let clock = LineClock::open(path, cut);
    let older = limits.since_ms.map_or(0, |since_ms| clock.bytes_before(since_ms));
    lines.all.retain(|(end, _)| *end > older);
    Ok(FileTail {
        lines: clock.stamp_lines(at, lines.all),
        end: lines.end,
        is_whole_file: begin == 0 && older == 0,
    })
}

/// Reads the last `count` lines, and reaches back into the rotated file if the current one has too few.
fn tail(path: &Path, count: u64, limits: ReadLimits) -> io::Result<LogPart> {
    let cut = cut_of(path)?;
    let wanted = usize::try_from(count).unwrap_or(usize::MAX);

    let current = read_file_tail(path, cut, limits, limits.partial_line())?;
    let mut lines = current.lines;
    if current.is_whole_file && lines.len() < wanted {
        let mut before = read_file_tail(&aside(path), cut, limits, PartialLine::Include)?.lines;
        before.append(&mut lines);
        lines = before;
    }

    lines.drain(..lines.len().saturating_sub(wanted));
    Ok(LogPart {
        lines,
        position: LogPosition { cut, at: current.end },
        more: false,
    })
}
