//! A stream of JSON lines that survives restarts of netd.
//!
//! [`Watch`] decodes the lines. `LineStream` below it holds the connection, and reopens it with exponential
//! backoff. It then sends the *position* of the last line, an opaque token after which netd resumes the stream.

use std::{collections::VecDeque, time::Duration};

use http_body_util::BodyExt;
use hyper::{
    Method, StatusCode,
    body::{Bytes, Incoming},
};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until, timeout};

use super::{BoxFuture, Client, Connection, MAX_ANSWER, Usage, error_from_response, parse_error};
use model::{ApiError, Code};

/// Longest line, bytes. A longer one breaks the stream. 10,000 assignments fit.
pub const MAX_LINE: usize = 16 << 20;

/// The delay before a stream is reopened. It doubles with each failure.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A line of a watch, or a change of its connection.
#[derive(Debug)]
pub enum WatchEvent<T> {
    /// The stream is open, for the first time or again. A snapshot follows unless netd could resume.
    Up,
    /// One line.
    Item(T),
    /// The stream ended or could not be opened. Sent once per failure; the client reopens the stream after a pause.
    /// Also sent when netd no longer has the position (410); the stream then reopens with a snapshot.
    Down(ApiError),
}

/// A stream of lines that reconnects by itself. Made by [`Client::watch`].
#[derive(Debug)]
pub struct Watch<T> {
    stream: LineStream,
    /// Extracts the position from an item.
    resume: fn(&T) -> Option<String>,
}

impl<T: DeserializeOwned> Watch<T> {
    pub(super) fn new(client: Client, path: String, resume: fn(&T) -> Option<String>) -> Self {
        Watch {
            stream: LineStream::new(client, path),
            resume,
        }
    }

    /// Begins after `position`, which comes from a list's header `netd-position` or from an earlier watch.
    pub fn resume_from(mut self, position: impl Into<String>) -> Self {
        self.stream.position = Some(position.into());
        self
    }

    /// Waits for the next event. Cancel safe: a dropped future loses no data and does not restart the pause.
    pub async fn next(&mut self) -> WatchEvent<T> {
        loop {
            let line = match self.stream.next_event().await {
                WatchEvent::Up => return WatchEvent::Up,
                WatchEvent::Down(error) => return WatchEvent::Down(error),
                WatchEvent::Item(line) => line,
            };

            match super::parse::<T>(&line) {
                Ok(item) => {
                    self.stream.accept_line((self.resume)(&item));
                    return WatchEvent::Item(item);
                }
                Err(error) => {
                    if let Some(error) = self.stream.reject_line(&error) {
                        return WatchEvent::Down(error);
                    }
                }
            }
        }
    }
}

/// The part of a [`Watch`] that does not depend on the type of its items.
#[derive(Debug)]
struct LineStream {
    client: Client,
    path: String,
    /// Where to resume. `None` requests a snapshot.
    position: Option<String>,
    /// The body of the response and its connection, while the stream is open.
    open: Option<(Incoming, Connection)>,
    lines: Lines,
    retry_at: Option<Instant>,
    retry_delay: Duration,
    /// Whether the caller has received [`WatchEvent::Down`] since the stream was last open.
    outage_reported: bool,
}

impl LineStream {
    fn new(client: Client, path: String) -> Self {
        LineStream {
            client,
            path,
            position: None,
            open: None,
            lines: Lines::default(),
            retry_at: None,
            retry_delay: FIRST_RETRY_DELAY,
            outage_reported: false,
        }
    }

    /// Waits for the next line, or for a change of the connection. Cancel safe.
    fn next_event(&mut self) -> BoxFuture<'_, WatchEvent<Vec<u8>>> {
        Box::pin(async move {
            loop {
                let step = match self.open {
                    Some(_) => self.read().await.map(|line| line.map(WatchEvent::Item)),
                    None => self.reopen().await.map(|()| Some(WatchEvent::Up)),
                };
                match step {
                    Ok(Some(event)) => return event,
                    Ok(None) => {}
                    Err(error) => {
                        if let Some(error) = self.disconnect(error) {
                            return WatchEvent::Down(error);
                        }
                    }
                }
            }
        })
    }

    /// Records that the last line was decoded, and has this position.
    fn accept_line(&mut self, position: Option<String>) {
        // Only a line that parses resets the delay. Otherwise a bad line would be requested in a tight loop.
        self.retry_delay = FIRST_RETRY_DELAY;
        self.position = position;
    }

    /// Calls [`Self::disconnect`] because the last line could not be decoded.
    fn reject_line(&mut self, error: &serde_json::Error) -> Option<ApiError> {
        self.disconnect(parse_error(&format!("GET {}", self.path), error))
    }

    /// Closes the stream and schedules the next attempt. Returns `error` unless the outage is already reported.
    fn disconnect(&mut self, error: ApiError) -> Option<ApiError> {
        self.open = None;
        self.retry_at = Some(Instant::now() + self.retry_delay);
        self.retry_delay = (self.retry_delay * 2).min(MAX_RETRY_DELAY);

        if self.outage_reported {
            return None;
        }
        self.outage_reported = true;
        Some(error)
    }

    async fn reopen(&mut self) -> Result<(), ApiError> {
        if let Some(at) = self.retry_at {
            sleep_until(at).await;
        }

        let path = match &self.position {
            Some(resume) => {
                let separator = if self.path.contains('?') { '&' } else { '?' };
                format!("{}{separator}resume={resume}", self.path)
            }
            None => self.path.clone(),
        };
        let head = self.client.send(Method::GET, &path, Bytes::new(), Usage::Stream);
        let (response, connection) = timeout(self.client.timeout, head)
            .await
            .map_err(|_| self.client.timeout_error(&path))??;

        let status = response.status();
        if status == StatusCode::GONE && self.position.take().is_some() {
            // The caller learns of the gap even during an outage that it already knows.
            self.outage_reported = false;
            self.retry_delay = FIRST_RETRY_DELAY;
        }
        if !status.is_success() {
            let body = http_body_util::Limited::new(response.into_body(), MAX_ANSWER).collect();
            let bytes = timeout(self.client.timeout, body).await.ok().and_then(Result::ok);
            let bytes = bytes.map(|b| b.to_bytes()).unwrap_or_default();
            return Err(error_from_response(&format!("GET {path}"), status, &bytes));
        }

        self.lines = Lines::default();
        self.open = Some((response.into_body(), connection));
        self.outage_reported = false;
        Ok(())
    }

    /// Returns a buffered line, or else reads one more frame into the buffer. `None` means "call again".
    async fn read(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
        if let Some(line) = self.lines.pop() {
            if line.trim_ascii().is_empty() {
                return Ok(None);
            }
            return Ok(Some(line));
        }

        let Some((body, _)) = &mut self.open else {
            return Ok(None);
        };
        match body.frame().await {
            Some(Ok(frame)) => {
                if let Ok(data) = frame.into_data() {
                    self.lines.push(&data)?;
                }
                Ok(None)
            }
            Some(Err(e)) => Err(self.client.unreachable(format!("the stream broke: {e}"))),
            None => Err(self.client.unreachable(format!("netd ended the stream {}", self.path))),
        }
    }
}

/// Splits a stream of bytes into lines.
#[derive(Debug, Default)]
pub(super) struct Lines {
    complete: VecDeque<Vec<u8>>,
    partial: Vec<u8>,
}

impl Lines {
    pub(super) fn push(&mut self, mut data: &[u8]) -> Result<(), ApiError> {
        while let Some(at) = data.iter().position(|b| *b == b'\n') {
            let (line, rest) = data.split_at(at);
            self.extend(line)?;
            self.complete.push_back(std::mem::take(&mut self.partial));
            data = rest.get(1..).unwrap_or_default();
        }
        self.extend(data)
    }

    fn extend(&mut self, data: &[u8]) -> Result<(), ApiError> {
        if self.partial.len() + data.len() > MAX_LINE {
            self.partial = Vec::new();
            return Err(ApiError::new(
                Code::Internal,
                format!("a line of the stream is longer than {MAX_LINE} bytes"),
                "",
            ));
        }
        self.partial.extend_from_slice(data);
        Ok(())
    }

    pub(super) fn pop(&mut self) -> Option<Vec<u8>> {
        self.complete.pop_front()
    }
}
