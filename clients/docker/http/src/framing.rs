//! Finds the end of a body (RFC 9112, 6 and 7).

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncBufRead, AsyncBufReadExt};

use crate::head::{Headers, MAX_HEADERS, is_empty, malformed, read_line};

/// Longest line with a chunk's size or a trailer, bytes.
const MAX_LINE: usize = 4096;

/// A reader's place in a body. The numbers count the bytes that are left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    Length(u64),
    BeforeChunk,
    InChunk(u64),
}

impl Framing {
    /// `None` if the headers name no framing.
    pub(crate) fn of(headers: &Headers) -> io::Result<Option<Framing>> {
        match (
            &headers.all("Transfer-Encoding")[..],
            &headers.all("Content-Length")[..],
        ) {
            ([], []) => Ok(None),
            ([coding], _) if coding.eq_ignore_ascii_case("chunked") => Ok(Some(Framing::BeforeChunk)),
            ([], [length, others @ ..]) if others.iter().all(|other| other == length) => {
                Ok(Some(Framing::Length(number(length, 10)?)))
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
                Framing::InChunk(0) => match is_empty(&read_line(reader, MAX_LINE).await?) {
                    true => Framing::BeforeChunk,
                    false => return Err(malformed("a chunk is longer than its size")),
                },
                Framing::Length(left) | Framing::InChunk(left) => return read_piece(reader, left).await.map(Some),
            };
        }
    }
}

async fn begin_chunk(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Framing> {
    let line = String::from_utf8(read_line(reader, MAX_LINE).await?).map_err(malformed)?;
    let size = number(line.split(';').next().unwrap_or_default().trim_end(), 16)?;
    if size > 0 {
        return Ok(Framing::InChunk(size));
    }
    for _ in 0..MAX_HEADERS {
        if is_empty(&read_line(reader, MAX_LINE).await?) {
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

fn number(text: &str, radix: u32) -> io::Result<u64> {
    let number = u64::from_str_radix(text, radix).ok().filter(|_| !text.starts_with('+'));
    number.ok_or_else(|| malformed(format!("{text:?} is no length")))
}
