//! Reads a message body up to its end, by `Content-Length` or by chunked encoding (RFC 9112, sections 6 and 7).

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

use crate::http::head::{Headers, MAX_HEADERS, is_blank_line, malformed, read_line};

/// The limit for a line with a chunk's size or a trailer.
const MAX_LINE_BYTES: usize = 4096;

/// A reader's place in a body. The numbers count the bytes that are left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    Length(u64),
    BeforeChunk,
    InChunk(u64),
}

impl Framing {
    /// Returns the state at the start of the body, or `None` if the headers name no framing.
    pub(crate) fn of(headers: &Headers) -> io::Result<Option<Framing>> {
        let codings = headers.all("Transfer-Encoding");
        let lengths = headers.all("Content-Length");
        match (codings.as_slice(), lengths.as_slice()) {
            ([], []) => Ok(None),
            ([coding], _) if coding.eq_ignore_ascii_case("chunked") => Ok(Some(Framing::BeforeChunk)),
            ([], [length, others @ ..]) if others.iter().all(|other| other == length) => {
                Ok(Some(Framing::Length(parse_length(length, 10)?)))
            }
            ([], _) => Err(malformed("several values of Content-Length")),
            _ => Err(malformed("a Transfer-Encoding other than chunked")),
        }
    }

    pub(crate) fn length(self) -> Option<u64> {
        match self {
            Framing::Length(length) => Some(length),
            _ => None,
        }
    }

    /// Returns data as soon as any has arrived, and `None` at the end of the body.
    pub(crate) async fn next(&mut self, reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Bytes>> {
        loop {
            *self = match self {
                Framing::Length(0) => return Ok(None),
                Framing::BeforeChunk => begin_chunk(reader).await?,
                Framing::InChunk(0) => {
                    if !is_blank_line(&read_line(reader, MAX_LINE_BYTES).await?) {
                        return Err(malformed("a chunk is longer than its size"));
                    }
                    Framing::BeforeChunk
                }
                Framing::Length(left) | Framing::InChunk(left) => return read_piece(reader, left).await.map(Some),
            };
        }
    }
}

/// Reads the line with a chunk's size, and ignores its extensions.
async fn begin_chunk(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Framing> {
    let line = String::from_utf8(read_line(reader, MAX_LINE_BYTES).await?).map_err(malformed)?;
    let size = parse_length(line.split(';').next().unwrap_or_default().trim_end(), 16)?;
    if size > 0 {
        return Ok(Framing::InChunk(size));
    }

    // This is the last chunk. Discard the trailers after it.
    for _ in 0..MAX_HEADERS {
        if is_blank_line(&read_line(reader, MAX_LINE_BYTES).await?) {
            return Ok(Framing::Length(0));
        }
    }
    Err(malformed("too many trailers"))
}

async fn read_piece(reader: &mut (impl AsyncBufRead + Unpin), left: &mut u64) -> io::Result<Bytes> {
    let buffered = reader.fill_buf().await?;
    if buffered.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    let count = buffered.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
    let piece = Bytes::copy_from_slice(&buffered[..count]);
    reader.consume(count);
    *left -= count as u64;
    Ok(piece)
}

fn parse_length(text: &str, radix: u32) -> io::Result<u64> {
    match u64::from_str_radix(text, radix) {
        // Rust accepts a sign, and HTTP does not.
        Ok(length) if !text.starts_with('+') => Ok(length),
        _ => Err(malformed(format!("{text:?} is no length"))),
    }
}
