//! Copies a container's output from Docker to its task's log, each message once.
//!
//! A [`Cursor`] on disk records how far the copy has come, so that it resumes after a restart of netd-run or
//! dockerd. Each append is announced in the cursor first, so a crash in between neither loses nor repeats output.

use std::{
    convert::Infallible,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use model::stamps::STDERR_MARK;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    engine::{Engine, RETRY_DELAY},
    log_position::{LogDecoder, LogPosition},
    log_rotations::CurrentFile,
};
use crate::docker::{DockerError, Method, Stream};

/// Time for the last output of a container that has ended.
const FINAL_COPY_TIMEOUT: Duration = Duration::from_secs(5);
/// For how long output is gathered into one append.
const BATCH_TIME: Duration = Duration::from_millis(20);
/// A cursor's file is padded to a multiple of this many bytes.
const CURSOR_BLOCK: usize = 4096;

/// Where a copy ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CopyUntil {
    ContainerExits,
    EndOfStoredOutput,
}

/// Why a copy has ended.
enum CopyEnd {
    Complete,
    /// The stream may have skipped one of Docker's files. The copy has stopped before that.
    PossibleGap,
}

/// The progress of the copy, as a file in the container's folder.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Cursor {
    log: PathBuf,
    tty: bool,
    position: LogPosition,
    /// During an append: the log's length before it, and the position after it.
    appending: Option<(u64, LogPosition)>,
}

impl Cursor {
    /// Reads the cursor. An interrupted append counts as done if the log has grown.
    fn load(path: &Path) -> Option<Cursor> {
        let mut cursor: Cursor = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
        if let Some((length, position)) = cursor.appending.take()
            && fs::metadata(&cursor.log).is_ok_and(|log| log.len() > length)
        {
            cursor.position = position;
        }
        Some(cursor)
    }

    /// Overwrites the file with one write of a fixed size, which survives kill -9 and needs no new disk space.
    fn save(&self, path: &Path) -> io::Result<()> {
        let mut text = serde_json::to_vec(self)?;
        text.resize(text.len().next_multiple_of(CURSOR_BLOCK), b' ');
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all_at(&text, 0)
    }

    /// Appends `output` to the log and advances to `position`. `path` is the cursor's own file.
    fn append(&mut self, path: &Path, output: &[u8], position: LogPosition) -> io::Result<()> {
        let _no_rotation = crate::logs::delay_rotation();
        let mut log = File::options().append(true).create(true).open(&self.log)?;
        let length = log.metadata()?.len();
        self.appending = Some((length, position));
        self.save(path)?;

        let written = log.write_all(output);
        match written {
            Ok(()) => self.position = position,
            // A full disk may have taken a part.
            Err(_) => log.set_len(length.min(log.metadata()?.len()))?,
        }

        self.appending = None;
        self.save(path).and(written)
    }
}

impl Engine {
    fn cursor_path(&self, name: &str) -> PathBuf {
        self.folder(name).join("log-cursor")
    }

    /// Creates the container's cursor, unless it has one. Without a cursor nothing is copied.
    pub(super) fn begin_log(&self, name: &str, log: &Path, tty: bool) -> io::Result<()> {
        let path = self.cursor_path(name);
        let new = || Cursor {
            log: log.to_owned(),
            tty,
            ..Cursor::default()
        };
        Cursor::load(&path).unwrap_or_else(new).save(&path)
    }

    /// Copies the output until this future is dropped, reconnecting to Docker as needed.
    pub(crate) async fn follow_log(&self, name: &str) -> Infallible {
        loop {
            let mut copied = self.copy_log(name, CopyUntil::ContainerExits).await;
            if matches!(copied, Ok(CopyEnd::PossibleGap)) {
                // This stream skips no file, and so gets ahead however fast the container writes.
                copied = self.copy_log(name, CopyUntil::EndOfStoredOutput).await;
            }
            // A failure of Docker is only retried. One to write the log also becomes a problem of the node.
            if let Err(e) = copied
                && !e.is::<DockerError>()
            {
                self.set_problem(name, Some(format!("{e:#}").into()));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Copies the rest of the output. After a success, further calls do nothing.
    pub(crate) async fn finish_log(&self, name: &str) {
        if let Ok(Ok(_)) = timeout(FINAL_COPY_TIMEOUT, self.copy_log(name, CopyUntil::EndOfStoredOutput)).await {
            // A cursor that stays is harmless, since it points at the end of the output.
            let _ = fs::remove_file(self.cursor_path(name));
        }
    }

    /// Copies the output after the cursor. Without a cursor, the copy has finished or never began.
    async fn copy_log(&self, name: &str, until: CopyUntil) -> anyhow::Result<CopyEnd> {
        let path = self.cursor_path(name);
        let Some(mut cursor) = Cursor::load(&path) else {
            return Ok(CopyEnd::Complete);
        };

        let follow = until == CopyUntil::ContainerExits;
        let mut current_file = None;
        if follow {
            let inspected: Value = self.docker.get(&format!("/containers/{name}/json")).await?;
            current_file = CurrentFile::of(&inspected);
        }
        let since = cursor.position.since();
        let query = format!("/containers/{name}/logs?stdout=1&stderr=1&timestamps=1&follow={follow}&since={since}");
        let mut stream = match self.docker.stream(Method::GET, &query, &[]).await {
            // The driver keeps no copy, so no later call would succeed.
            Err(e) if e.has_status(501) => {
                let why = format!("no output of {name} can be shown: {e}; hint: remove the log option cache-disabled");
                tracing::warn!("{why}");
                let line = format!("netd-run: {why}{}\n", char::from(STDERR_MARK));
                cursor.append(&path, line.as_bytes(), cursor.position)?;
                fs::remove_file(path)?;
                return Ok(CopyEnd::Complete);
            }
            stream => stream?,
        };

        let mut decoder = LogDecoder::new(cursor.position, cursor.tty);
        loop {
            let (output, has_ended) = read_batch(&mut stream, &mut decoder).await?;
            if current_file
                .as_mut()
                .is_some_and(|file| !file.has_no_gap(cursor.position.time()))
            {
                return Ok(CopyEnd::PossibleGap);
            }
            if !output.is_empty() {
                let appended = cursor.append(&path, &output, decoder.position);
                appended.with_context(|| format!("cannot write {}", cursor.log.display()))?;
                self.set_problem(name, None);
            }
            if has_ended {
                return Ok(CopyEnd::Complete);
            }
        }
    }
}

/// Waits for output, and adds what follows within [`BATCH_TIME`]. Also returns whether the stream has ended.
///
/// Docker sends each message by itself, and an append for each could not keep up with a busy container.
async fn read_batch(stream: &mut Stream, decoder: &mut LogDecoder) -> Result<(Vec<u8>, bool), DockerError> {
    let mut chunk = stream.chunk().await?;
    let deadline = Instant::now() + BATCH_TIME;
    let mut output = Vec::new();
    loop {
        output.extend(decoder.decode(chunk.as_deref()));
        if chunk.is_none() || Instant::now() >= deadline {
            return Ok((output, chunk.is_none()));
        }
        match timeout_at(deadline, stream.chunk()).await {
            Ok(next) => chunk = next?,
            Err(_) => return Ok((output, false)),
        }
    }
}
