//! Reads and writes the *head* of an HTTP message: its first line and its headers.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// The limit of Go's server, in bytes. It must be this large: dockerode repeats a service's specification in the URL.
pub(crate) const MAX_HEAD: usize = (1 << 20) + 4096;
pub(crate) const MAX_HEADERS: usize = 128;

/// Header names and values, in their order. Names are compared without case.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Headers(Vec<(String, String)>);

impl Headers {
    pub(crate) fn parsed(headers: &[httparse::Header<'_>]) -> Headers {
        let owned = headers.iter().map(|header| {
            (
                header.name.to_owned(),
                String::from_utf8_lossy(header.value).into_owned(),
            )
        });
        Headers(owned.collect())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).first().copied()
    }

    pub(crate) fn all(&self, name: &str) -> Vec<&str> {
        let named = self.0.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
        named.map(|(_, value)| value.as_str()).collect()
    }

    /// Whether the comma-separated values of the header `name` include `word`, ignoring case.
    pub(crate) fn has_word(&self, name: &str, word: &str) -> bool {
        let mut words = self.all(name).into_iter().flat_map(|value| value.split(','));
        words.any(|candidate| candidate.trim().eq_ignore_ascii_case(word))
    }

    /// Replaces a header. Line breaks in the value become spaces, so that it cannot inject another header.
    pub fn set(&mut self, name: &str, value: impl ToString) {
        self.remove(name);
        self.0
            .push((name.to_owned(), value.to_string().replace(['\r', '\n'], " ")));
    }

    pub fn remove(&mut self, name: &str) {
        self.0.retain(|(key, _)| !key.eq_ignore_ascii_case(name));
    }

    pub(crate) fn encode(&self, first_line: &str) -> Vec<u8> {
        let mut head = format!("{first_line}\r\n");
        for (name, value) in &self.0 {
            head.extend([name, ": ", value, "\r\n"]);
        }
        (head + "\r\n").into_bytes()
    }
}

/// Reads a head up to its closing empty line, and no byte further.
pub(crate) async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    loop {
        let line = read_line(reader, MAX_HEAD - head.len()).await?;
        // RFC 9112, 2.2: an empty line may precede a request.
        let is_last = is_blank_line(&line) && !head.is_empty();
        head.extend(line);
        if is_last {
            return Ok(head);
        }
    }
}

/// Reads a line of at most `limit` bytes, including its line feed.
pub(crate) async fn read_line(reader: &mut (impl AsyncBufRead + Unpin), limit: usize) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    reader.take(limit as u64).read_until(b'\n', &mut line).await?;
    match line.last() {
        Some(b'\n') => Ok(line),
        _ if line.len() == limit => Err(too_large(limit)),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

pub(crate) fn is_blank_line(line: &[u8]) -> bool {
    matches!(line, b"\r\n" | b"\n")
}

pub(crate) fn too_large(limit: usize) -> io::Error {
    io::Error::new(io::ErrorKind::FileTooLarge, format!("more than {limit} bytes"))
}

pub(crate) fn malformed(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}
