//! Decodes Docker's log stream, and skips the messages that an earlier stream delivered.
//!
//! Docker can resume a log only from a time, so a new stream overlaps the last one. Each message begins with a
//! timestamp, which [`LogDecoder`] compares with the saved [`LogPosition`] and then strips.

use model::stamps::STDERR_MARK;
use serde::{Deserialize, Serialize};
use time::{OffsetDateTime, format_description::well_known::Rfc3339};

use crate::docker::split_frame;

/// Docker splits longer lines into messages of this many bytes (`daemon/logger/copier.go` of moby).
const MAX_MESSAGE_BYTES: usize = 16 * 1024;
/// By how many seconds the messages of stdout and stderr may be out of order.
const MAX_REORDER_SECS: i64 = 5;
const NANOS_PER_SEC: i64 = 1_000_000_000;
/// How far into a line to look for the space that ends its timestamp.
const MAX_TIMESTAMP_BYTES: usize = 40;
/// Docker's numbers of the two streams.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;

/// A message's time in nanoseconds since 1970, and its number among the messages of that time.
type MessageId = (i64, u32);

/// The last copied messages of stdout and of stderr. Docker stamps the two independently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogPosition([MessageId; 2]);

impl LogPosition {
    /// The time from which to ask for messages, in seconds since 1970.
    pub(super) fn since(self) -> i64 {
        (self.time() / NANOS_PER_SEC - MAX_REORDER_SECS).max(0)
    }

    /// The time of the latest message, in nanoseconds since 1970.
    pub(super) fn time(self) -> i64 {
        let [(stdout, _), (stderr, _)] = self.0;
        stdout.max(stderr)
    }
}

/// Decodes one stream. Its arrays have an entry for stdout and one for stderr.
pub(super) struct LogDecoder {
    pub(super) position: LogPosition,
    tty: bool,
    last_read: [MessageId; 2],
    /// After the first new message all count as new, even if the clock is set back.
    caught_up: [bool; 2],
    unread: Vec<u8>,
}

impl LogDecoder {
    pub(super) fn new(position: LogPosition, tty: bool) -> LogDecoder {
        LogDecoder {
            position,
            tty,
            last_read: Default::default(),
            caught_up: [false; 2],
            unread: Vec::new(),
        }
    }

    /// Returns the new output that `chunk` completes. `None` is the end of the stream.
    pub(super) fn decode(&mut self, chunk: Option<&[u8]>) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.unread);
        bytes.extend_from_slice(chunk.unwrap_or_default());

        let mut rest = bytes.as_slice();
        let mut output = Vec::new();
        let split = if self.tty { split_line } else { split_frame };
        while let Some((stream, message)) = split(&mut rest) {
            let text = self.accept(stream, message).unwrap_or_default();
            if stream == STDERR
                && let Some(line) = text.strip_suffix(b"\n")
            {
                // Both streams share one file, in which a mark ends each line of stderr.
                output.extend_from_slice(line.strip_suffix(b"\r").unwrap_or(line));
                output.extend([STDERR_MARK, b'\n']);
            } else {
                output.extend_from_slice(text);
            }
        }

        // A terminal's last message may lack its newline.
        if self.tty && chunk.is_none() {
            output.extend_from_slice(self.accept(STDOUT, rest).unwrap_or_default());
        }
        self.unread = rest.to_vec();
        output
    }

    /// Advances the position past `message`, and returns its text without the timestamp. Returns `None` if an earlier
    /// stream has delivered it.
    fn accept<'a>(&mut self, stream: u8, message: &'a [u8]) -> Option<&'a [u8]> {
        let index = usize::from(stream == STDERR);
        let (last_time, last_number) = self.last_read[index];

        // A message without a timestamp is kept whole, and gets the time of the one before it.
        let first_word = message.split(|byte| *byte == b' ').next()?;
        let (time, text_start) = match str::from_utf8(first_word).ok().and_then(parse_time) {
            Some(time) => (time, first_word.len() + 1),
            None => (last_time, 0),
        };
        let number = if time == last_time {
            last_number.saturating_add(1)
        } else {
            0
        };
        let id = (time, number);
        self.last_read[index] = id;

        self.caught_up[index] |= id > self.position.0[index];
        if !self.caught_up[index] {
            return None;
        }
        self.position.0[index] = id;
        message.get(text_start..)
    }
}

/// Takes one complete message off the front of a terminal's output, which has no frames.
fn split_line<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let timestamp_length = bytes.iter().take(MAX_TIMESTAMP_BYTES).position(|byte| *byte == b' ');
    // A message ends with a newline, or where Docker has split a long line.
    let longest = timestamp_length.unwrap_or(0) + 1 + MAX_MESSAGE_BYTES;
    let newline = bytes.iter().take(longest).position(|b| *b == b'\n');
    Some((STDOUT, bytes.split_off(..newline.map_or(longest, |at| at + 1))?))
}

/// Parses a time such as `2024-05-17T09:30:00.000000000+02:00` into nanoseconds since 1970.
fn parse_time(text: &str) -> Option<i64> {
    let time = OffsetDateTime::parse(text, &Rfc3339).ok()?;
    time.unix_timestamp_nanos().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(nanos: u32, text: &str) -> String {
        format!("2024-02-29T12:00:00.{nanos:09}Z {text}")
    }

    #[test]
    fn times() {
        assert_eq!(parse_time("1970-01-01T00:00:01.000000002Z"), Some(NANOS_PER_SEC + 2));
        assert_eq!(
            parse_time("2024-02-29T13:30:00.000000000+01:30"),
            Some(1_709_208_000 * NANOS_PER_SEC)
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
        let long = "x".repeat(MAX_MESSAGE_BYTES);
        let stream = [message(1, &long), message(1, "y\r\n"), message(2, "$ ")].concat();
        let mut decoder = LogDecoder::new(LogPosition::default(), true);
        let output = [decoder.decode(Some(stream.as_bytes())), decoder.decode(None)].concat();
        assert_eq!(output, format!("{long}y\r\n$ ").as_bytes());
    }
}
