//! Decodes Docker's log stream, and skips the messages that an earlier stream delivered.

use model::stamps::STDERR_MARK;
use serde::{Deserialize, Serialize};

use crate::docker::split_frame;

/// Docker splits longer lines into messages of this many bytes (`daemon/logger/copier.go` of moby).
const MESSAGE: usize = 16 * 1024;
/// By how many seconds the messages of stdout and stderr may be out of order.
const DISORDER_S: i64 = 5;
const NANOS: i64 = 1_000_000_000;

/// A message's time in nanoseconds since 1970, and its number among the messages of that time.
type Mark = (i64, u32);

/// The last copied messages of stdout and of stderr. Docker stamps the two independently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogPosition([Mark; 2]);

impl LogPosition {
    /// The time from which to ask for messages, in seconds since 1970.
    pub(super) fn since(self) -> i64 {
        let [(stdout, _), (stderr, _)] = self.0;
        (stdout.max(stderr) / NANOS - DISORDER_S).max(0)
    }
}

pub(super) struct LogDecoder {
    pub(super) position: LogPosition,
    tty: bool,
    read: [Mark; 2],
    /// After the first new message all count as new, even if the clock is set back.
    caught_up: [bool; 2],
    unread: Vec<u8>,
}

impl LogDecoder {
    pub(super) fn new(position: LogPosition, tty: bool) -> LogDecoder {
        LogDecoder {
            position,
            tty,
            read: Default::default(),
            caught_up: [false; 2],
            unread: Vec::new(),
        }
    }

    /// Returns the new output that `chunk` completes. `None` is the end of the stream.
    pub(super) fn decode(&mut self, chunk: Option<&[u8]>) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.unread);
        bytes.extend_from_slice(chunk.unwrap_or_default());
        let (mut rest, mut output) = (bytes.as_slice(), Vec::new());
        let split = if self.tty { split_line } else { split_frame };
        while let Some((stream, message)) = split(&mut rest) {
            let text = self.accept(stream, message).unwrap_or_default();
            match text.strip_suffix(b"\n").filter(|_| stream == 2) {
                Some(line) => output.extend(
                    line.strip_suffix(b"\r")
                        .unwrap_or(line)
                        .iter()
                        .chain(&[STDERR_MARK, b'\n']),
                ),
                None => output.extend_from_slice(text),
            }
        }
        if self.tty && chunk.is_none() {
            output.extend_from_slice(self.accept(1, rest).unwrap_or_default());
        }
        self.unread = rest.to_vec();
        output
    }

    /// Returns a message's text if it is new.
    fn accept<'a>(&mut self, stream: u8, message: &'a [u8]) -> Option<&'a [u8]> {
        let stream = usize::from(stream == 2);
        let stamp = message.split(|b| *b == b' ').next()?;
        let stamped = str::from_utf8(stamp).ok().and_then(parse_time);
        let (last, number) = self.read[stream];
        let time = stamped.unwrap_or(last);
        let mark = (time, if time == last { number.saturating_add(1) } else { 0 });
        self.read[stream] = mark;
        self.caught_up[stream] |= mark > self.position.0[stream];
        if !self.caught_up[stream] {
            return None;
        }
        self.position.0[stream] = mark;
        message.get(stamped.map_or(0, |_| stamp.len() + 1)..)
    }
}

/// A terminal's messages come without frames.
fn split_line<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let longest = bytes.iter().take(40).position(|b| *b == b' ').unwrap_or(0) + 1 + MESSAGE;
    let newline = bytes.iter().take(longest).position(|b| *b == b'\n');
    Some((1, bytes.split_off(..newline.map_or(longest, |at| at + 1))?))
}

/// Parses RFC 3339 with nine decimals into nanoseconds since 1970.
fn parse_time(text: &str) -> Option<i64> {
    let number = |from: usize, to: usize| text.get(from..to)?.parse::<i64>().ok();
    let zone_minutes = match text.get(29..30)? {
        "Z" => 0,
        "+" => number(30, 32)? * 60 + number(33, 35)?,
        _ => -number(30, 32)? * 60 - number(33, 35)?,
    };
    // Years begin in March here, which puts the leap day last.
    let months = number(0, 4)? * 12 + number(5, 7)? - 3;
    let (year, month) = (months / 12, months % 12);
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + number(8, 10)? - 719_469;
    let minutes = (days * 24 + number(11, 13)?) * 60 + number(14, 16)? - zone_minutes;
    (minutes * 60 + number(17, 19)?)
        .checked_mul(NANOS)?
        .checked_add(number(20, 29)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(nanos: u32, text: &str) -> String {
        format!("2024-02-29T12:00:00.{nanos:09}Z {text}")
    }

    #[test]
    fn times() {
        assert_eq!(parse_time("1970-01-01T00:00:01.000000002Z"), Some(NANOS + 2));
        assert_eq!(
            parse_time("2024-02-29T13:30:00.000000000+01:30"),
            Some(1_709_208_000 * NANOS)
        );
        assert_eq!(parse_time("Error"), None);
    }

    #[test]
    fn a_stream_that_breaks_at_any_byte_resumes_without_loss_or_doubling() {
        let mut bytes = Vec::new();
        for (stream, nanos, text) in [(1, 5, "a"), (1, 5, "a"), (2, 3, "b\n"), (1, 5, "c\n"), (2, 9, "d")] {
            let message = message(nanos, text);
            bytes.extend([stream, 0, 0, 0, 0, 0, 0, message.len() as u8]);
            bytes.extend(message.bytes());
        }
        for cut in 0..=bytes.len() {
            let mut first = LogDecoder::new(LogPosition::default(), false);
            let mut output = first.decode(Some(&bytes[..cut]));
            let mut second = LogDecoder::new(first.position, false);
            output.extend(bytes.chunks(7).flat_map(|chunk| second.decode(Some(chunk))));
            assert_eq!(output, b"aab\x1f\nc\nd", "cut at {cut}");
        }
    }

    #[test]
    fn a_terminals_long_and_unfinished_lines_stay_whole() {
        let long = "x".repeat(MESSAGE);
        let stream = [message(1, &long), message(1, "y\r\n"), message(2, "$ ")].concat();
        let mut decoder = LogDecoder::new(LogPosition::default(), true);
        let output = [decoder.decode(Some(stream.as_bytes())), decoder.decode(None)].concat();
        assert_eq!(output, format!("{long}y\r\n$ ").as_bytes());
    }
}
