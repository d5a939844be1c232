//! Reads a task's log in chunks, across rotations.
//!
//! netd-run moves the content of `FILE` to `FILE.1` when it grows too large. A position consists of the identity of
//! `FILE.1` and an offset in `FILE`. Timestamps come from a separate file that netd-run keeps.

mod clock;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use clock::LineClock;
use model::{
    api::LogPosition,
    stamps::{aside, cut_of},
};
use netd_rpc::task_reports::{LogFrom, LogPart, ReadLine};

/// Longer lines are split. In bytes.
const MAX_LINE: usize = 16 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReadLimits {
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
        Ok(f) => f,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok((Vec::new(), true)),
        Err(e) => return Err(e),
    };
    file.seek(SeekFrom::Start(at))?;
    let mut out = Vec::new();
    let max = u64::try_from(max).unwrap_or(u64::MAX);
    let got = file.take(max).read_to_end(&mut out)?;
    Ok((out, u64::try_from(got).unwrap_or(u64::MAX) < max))
}

/// Complete lines, each with its end offset.
#[derive(Default)]
struct Lines {
    all: Vec<(u64, String)>,
    /// Offset of the next line.
    at: u64,
}

impl Lines {
    /// Splits `bytes`, read at offset `at`, into lines. `all` includes an unterminated last line.
    fn split(bytes: &[u8], at: u64, all: bool) -> Lines {
        let mut out = Lines { all: Vec::new(), at };
        let mut taken = 0;
        while let Some(rest) = bytes.get(taken..).filter(|r| !r.is_empty()) {
            let end = rest.iter().take(MAX_LINE).position(|b| *b == b'\n');
            let (line, used) = match end {
                Some(end) => (rest.get(..end), end + 1),
                None if rest.len() >= MAX_LINE => (rest.get(..MAX_LINE), MAX_LINE),
                None if all => (Some(rest), rest.len()),
                None => break,
            };
            let text = String::from_utf8_lossy(line.unwrap_or_default());
            taken += used;
            out.at = at + u64::try_from(taken).unwrap_or(u64::MAX);
            out.all.push((out.at, text.trim_end_matches('\r').to_owned()));
        }
        out
    }
}

/// Reads a piece of a log.
pub(crate) fn read(path: &Path, from: LogFrom, limits: ReadLimits) -> io::Result<LogPart> {
    let aside = aside(path);
    let cut = cut_of(path)?;
    let max = limits.max.max(2 * MAX_LINE);
    let mut position = match (from, limits.since_ms) {
        (LogFrom::Tail(n), _) => return tail(path, n, ReadLimits { max, ..limits }),
        // This matches no rotation, so reading starts with the whole rotated file.
        (LogFrom::Start, None) => LogPosition { cut: u64::MAX, at: 0 },
        (LogFrom::Start, Some(since_ms)) => first_since(path, cut, since_ms)?,
        (LogFrom::At(position), _) => position,
    };
    let mut part = LogPart::default();
    let mut room = max;
    if position.cut != cut {
        let (bytes, all) = read_chunk(&aside, position.at, max)?;
        let lines = Lines::split(&bytes, position.at, all);
        let next = lines.at;
        part.lines = LineClock::open(&aside, cut).stamp_lines(position.at, lines.all);
        if !all {
            position.at = next;
            return Ok(LogPart {
                position,
                more: true,
                ..part
            });
        }
        position = LogPosition { cut, at: 0 };
        room = max.saturating_sub(bytes.len()).max(2 * MAX_LINE);
    }
    let (bytes, all) = read_chunk(path, position.at, room)?;
    let lines = Lines::split(&bytes, position.at, all && !limits.follow);
    let next = lines.at;
    part.lines
        .extend(LineClock::open(path, cut).stamp_lines(position.at, lines.all));
    position.at = next;
    Ok(LogPart {
        position,
        more: !all,
        ..part
    })
}

/// The position of the first line written at or after `since_ms`.
fn first_since(path: &Path, cut: u64, since_ms: u64) -> io::Result<LogPosition> {
    let aside = aside(path);
    let rotated = LineClock::open(&aside, cut);
    let older = rotated.bytes_before(since_ms);
    if older < rotated.length() {
        let at = line_start(&aside, older)?;
        return Ok(LogPosition { cut: u64::MAX, at });
    }
    let at = line_start(path, LineClock::open(path, cut).bytes_before(since_ms))?;
    Ok(LogPosition { cut, at })
}

/// The start of the line that contains offset `at`, or `at` itself for an overlong line.
fn line_start(path: &Path, at: u64) -> io::Result<u64> {
    let begin = at.saturating_sub(u64::try_from(MAX_LINE).unwrap_or(0));
    let (bytes, _) = read_chunk(path, begin, usize::try_from(at - begin).unwrap_or(0))?;
    let end = bytes.iter().rposition(|b| *b == b'\n').map(|p| p + 1);
    Ok(match end {
        Some(end) => begin + u64::try_from(end).unwrap_or(0),
        None if begin == 0 => 0,
        None => at,
    })
}

fn tail(path: &Path, n: u64, limits: ReadLimits) -> io::Result<LogPart> {
    let aside = aside(path);
    let cut = cut_of(path)?;
    let wanted = usize::try_from(n).unwrap_or(usize::MAX);
    // Returns a file's last lines, the offset after them, and whether earlier lines may exist.
    let last = |path: &Path, all: bool| -> io::Result<(Vec<ReadLine>, u64, bool)> {
        let clock = LineClock::open(path, cut);
        let length = limits
            .tail_before_ms
            .map_or(clock.length(), |ms| clock.bytes_before(ms));
        let begin = length.saturating_sub(u64::try_from(limits.max).unwrap_or(u64::MAX));
        let (bytes, _) = read_chunk(path, begin, usize::try_from(length - begin).unwrap_or(limits.max))?;
        let skip = match begin {
            0 => 0,
            _ => bytes.iter().position(|b| *b == b'\n').map_or(0, |p| p + 1),
        };
        let at = begin + u64::try_from(skip).unwrap_or(0);
        let mut lines = Lines::split(bytes.get(skip..).unwrap_or_default(), at, all);
        let clock = LineClock::open(path, cut);
        let older = limits.since_ms.map_or(0, |since_ms| clock.bytes_before(since_ms));
        lines.all.retain(|(end, _)| *end > older);
        let whole = begin == 0 && older == 0;
        Ok((clock.stamp_lines(at, lines.all), lines.at, whole))
    };
    let (mut lines, at, whole) = last(path, !limits.follow)?;
    if whole && lines.len() < wanted {
        let (mut before, _, _) = last(&aside, true)?;
        before.append(&mut lines);
        lines = before;
    }
    lines.drain(..lines.len().saturating_sub(wanted));
    Ok(LogPart {
        lines,
        position: LogPosition { cut, at },
        more: false,
    })
}
