//! Reads the bodies of Docker's responses, and the frames in which it multiplexes a process's stdout and stderr.

use std::io;

use http_body_util::BodyExt;
use hyper::{Response, body::Incoming};
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::{DockerError, decode_body};

const MAX_FRAME_BYTES: usize = 32 << 20;

/// The body of an answer.
pub struct Stream {
    body: Incoming,
    unread: Vec<u8>,
    /// Most bytes of the body, or of a line if it is read by lines.
    max_bytes: usize,
}

impl Stream {
    pub(crate) fn new(response: Response<Incoming>, max_bytes: usize) -> Stream {
        Stream {
            body: response.into_body(),
            unread: Vec::new(),
            max_bytes,
        }
    }

    /// The next bytes, or `None` at the end.
    pub async fn chunk(&mut self) -> Result<Option<Vec<u8>>, DockerError> {
        if self.unread.is_empty() && !self.fill().await? {
            return Ok(None);
        }
        Ok(Some(std::mem::take(&mut self.unread)))
    }

    /// The next complete line, or `None` at the end.
    pub async fn line(&mut self) -> Result<Option<Vec<u8>>, DockerError> {
        loop {
            if let Some(end) = self.unread.iter().position(|b| *b == b'\n') {
                return Ok(Some(self.unread.drain(..=end).collect()));
            }
            if !self.fill().await? {
                return Ok(None);
            }
        }
    }

    pub async fn bytes(mut self) -> Result<Vec<u8>, DockerError> {
        while self.fill().await? {}
        Ok(self.unread)
    }

    /// Decodes the whole body as JSON. An empty body counts as `null`.
    pub async fn json<T: DeserializeOwned>(self) -> Result<T, DockerError> {
        decode_body(&self.bytes().await?)
    }

    /// Buffers the next part of the body. Returns `false` at its end.
    async fn fill(&mut self) -> Result<bool, DockerError> {
        if self.unread.len() > self.max_bytes {
            return Err(DockerError::unreachable(format!(
                "an answer exceeds {} bytes",
                self.max_bytes
            )));
        }
        let Some(frame) = self.body.frame().await else {
            return Ok(false);
        };
        if let Some(data) = frame.map_err(DockerError::unreachable)?.data_ref() {
            self.unread.extend_from_slice(data);
        }
        Ok(true)
    }
}

/// The stream (1: stdout, 2: stderr) and the length. See `pkg/stdcopy` of moby.
fn parse_frame_header([stream, _, _, _, length @ ..]: [u8; 8]) -> (u8, usize) {
    (stream, u32::from_be_bytes(length) as usize)
}

/// Takes a frame off the front of `bytes`, if it is complete.
pub fn split_frame<'a>(bytes: &mut &'a [u8]) -> Option<(u8, &'a [u8])> {
    let (header, rest) = bytes.split_first_chunk()?;
    let (stream, length) = parse_frame_header(*header);
    let (data, rest) = rest.split_at_checked(length)?;
    *bytes = rest;
    Some((stream, data))
}

/// Reads a frame of a process without a terminal. Returns `None` at the end.
pub async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<(u8, Vec<u8>)>> {
    let mut header = [0; 8];
    match from.read_exact(&mut header).await {
        Err(e) if e.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    };

    let (stream, length) = parse_frame_header(header);
    if length > MAX_FRAME_BYTES {
        return Err(io::Error::other(format!("Docker sent a frame of {length} bytes")));
    }
    let mut data = vec![0; length];
    from.read_exact(&mut data).await?;
    Ok(Some((stream, data)))
}
