//! The node's access log: a line of JSON for each request, in two files of bounded size.
//!
//! The files have the layout of a task's log, `FILE` and `FILE.1`, so the reader of those logs serves here too.

use std::{
    collections::VecDeque,
    fs::{self, File},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Mutex,
};

use model::{
    api::{AccessRecord, LogPosition},
    stamps::{aside, changed_ms},
};
use netd_agent::task_logs::{self, ReadLimits};
use netd_https::traffic::AccessFilter;
use netd_lifecycle::HTTPS_LOG_DIR;
use netd_rpc::task_reports::LogFrom;
use netd_util::IgnorePoison;

/// At this size the file replaces its predecessor. A request takes about 350 bytes.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The size of one read, and roughly of one answer.
const CHUNK_BYTES: usize = 256 << 10;
/// How many of the last lines are tried before the whole log is read. They fit into one chunk.
const RECENT_LINES: u64 = 100;
/// An answer ends after so many reads even if no request has matched, so that it comes in time.
const MAX_CHUNKS_PER_ANSWER: usize = 16;

pub(crate) struct AccessLogFile {
    path: PathBuf,
    max_file_bytes: u64,
    /// Keeps a rotation from happening in the middle of a read.
    lock: Mutex<()>,
}

/// Some matching requests, and where the next piece begins.
pub(crate) struct Piece {
    pub(crate) records: Vec<AccessRecord>,
    pub(crate) position: LogPosition,
    pub(crate) more: bool,
}

impl AccessLogFile {
    pub(super) fn new(state_dir: &Path) -> AccessLogFile {
        AccessLogFile {
            path: state_dir.join(HTTPS_LOG_DIR).join("access.log"),
            max_file_bytes: MAX_FILE_BYTES,
            lock: Mutex::default(),
        }
    }

    pub(super) fn append<'a>(&self, records: impl Iterator<Item = &'a AccessRecord>) -> io::Result<()> {
        let mut lines = Vec::new();
        for record in records {
            serde_json::to_writer(&mut lines, record)?;
            lines.push(b'\n');
        }
        if lines.is_empty() {
            return Ok(());
        }

        let _guard = self.lock.lock().ignore_poison();
        if let Some(directory) = self.path.parent() {
            fs::create_dir_all(directory)?;
        }
        let mut file = File::options().append(true).create(true).mode(0o600).open(&self.path)?;
        let length = file.metadata()?.len();
        if let Err(error) = file.write_all(&lines) {
            // A full disk may have taken half a line.
            file.set_len(length)?;
            return Err(error);
        }
        if length + lines.len() as u64 >= self.max_file_bytes {
            fs::rename(&self.path, aside(&self.path))?;
        }
        Ok(())
    }

    /// Deletes all stored requests.
    ///
    /// An empty file remains. Its time keeps a restarted netd from copying the same requests from Caddy again.
    pub(super) fn erase(&self) -> io::Result<()> {
        let _guard = self.lock.lock().ignore_poison();
        let rotated = aside(&self.path);
        let has_rotated = rotated.try_exists()?;
        if has_rotated {
            fs::remove_file(rotated)?;
        }
        if has_rotated || self.path.try_exists()? {
            File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&self.path)?;
        }
        Ok(())
    }

    /// Returns the time of the newest stored request or of the erasure, or 0 if neither can be read.
    pub(super) fn newest_time_ms(&self) -> u64 {
        if let Ok(metadata) = fs::metadata(&self.path)
            && metadata.len() == 0
        {
            return changed_ms(&metadata);
        }

        let last = self.read_chunk(LogFrom::Tail(RECENT_LINES), &AccessFilter::default());
        let records = last.into_iter().flat_map(|piece| piece.records);
        records.map(|record| record.at_ms).max().unwrap_or_default()
    }

    /// Reads the next matching requests. A tail counts only those that match.
    pub(crate) fn read(&self, from: LogFrom, filter: &AccessFilter) -> io::Result<Piece> {
        if let LogFrom::Tail(count) = from {
            return self.read_tail(usize::try_from(count).unwrap_or(usize::MAX), filter);
        }

        let mut piece = self.read_chunk(from, filter)?;
        for _ in 1..MAX_CHUNKS_PER_ANSWER {
            if !piece.more || !piece.records.is_empty() {
                break;
            }
            piece = self.read_chunk(LogFrom::At(piece.position), filter)?;
        }
        Ok(piece)
    }

    /// Returns the first piece of the last `count` matching requests.
    fn read_tail(&self, count: usize, filter: &AccessFilter) -> io::Result<Piece> {
        let mut last = self.read_chunk(LogFrom::Tail(RECENT_LINES), filter)?;
        if let Some(surplus) = last.records.len().checked_sub(count).filter(|_| !last.more) {
            last.records.drain(..surplus);
            return Ok(last);
        }

        // The tail begins further back. Scan all chunks, and keep the starts of those that it needs.
        let mut needed = VecDeque::new();
        let mut matches = 0;
        let mut from = LogFrom::Start;
        loop {
            let chunk = self.read_chunk(from, filter)?;
            matches += chunk.records.len();
            needed.push_back((from, chunk.records.len()));
            while let Some(&(_, in_first)) = needed.front()
                && needed.len() > 1
                && (in_first == 0 || matches - in_first >= count)
            {
                matches -= in_first;
                needed.pop_front();
            }
            if !chunk.more {
                break;
            }
            from = LogFrom::At(chunk.position);
        }

        let mut first = self.read_chunk(needed.front().map_or(from, |(start, _)| *start), filter)?;
        let surplus = matches.saturating_sub(count).min(first.records.len());
        first.records.drain(..surplus);
        Ok(first)
    }

    fn read_chunk(&self, from: LogFrom, filter: &AccessFilter) -> io::Result<Piece> {
        let limits = ReadLimits {
            since_ms: None,
            tail_before_ms: None,
            max: CHUNK_BYTES,
            follow: true,
        };
        let guard = self.lock.lock().ignore_poison();
        let part = task_logs::read(&self.path, from, limits)?;
        drop(guard);

        // A crash of the host can leave a damaged line, which is skipped.
        let records = part
            .lines
            .iter()
            .filter_map(|line| serde_json::from_str(&line.text).ok());
        Ok(Piece {
            records: records.filter(|record| filter.matches(record)).collect(),
            position: part.position,
            more: part.more,
        })
    }
}

#[cfg(test)]
mod tests {
    use model::api::AccessLogRequest;

    use super::*;
    use crate::https_traffic::test_directory::TestDirectory;

    /// Stores requests whose times count from 0 to 9,999. Each thousandth has failed.
    fn filled_log(directory: &Path, max_file_bytes: u64) -> AccessLogFile {
        let log = AccessLogFile {
            max_file_bytes,
            ..AccessLogFile::new(directory)
        };
        let records = Vec::from_iter((0..10_000).map(|at_ms| AccessRecord {
            at_ms,
            status: if at_ms % 1000 == 0 { 502 } else { 200 },
            ..AccessRecord::default()
        }));
        for batch in records.chunks(100) {
            log.append(batch.iter()).unwrap();
        }
        log
    }

    fn read_times(log: &AccessLogFile, mut from: LogFrom, errors: bool) -> Vec<u64> {
        let request = AccessLogRequest {
            errors,
            ..AccessLogRequest::default()
        };
        let filter = AccessFilter::new(&request).unwrap();
        let mut times = Vec::new();
        loop {
            let piece = log.read(from, &filter).unwrap();
            times.extend(piece.records.iter().map(|record| record.at_ms));
            if !piece.more {
                return times;
            }
            from = LogFrom::At(piece.position);
        }
    }

    #[test]
    fn erasing_empties_both_files_and_keeps_its_time() {
        let directory = TestDirectory::new("erase");
        let mut log = AccessLogFile::new(&directory.0);
        log.erase().unwrap();
        assert!(!log.path.exists());

        for max_file_bytes in [1, MAX_FILE_BYTES] {
            log.max_file_bytes = max_file_bytes;
            log.append([AccessRecord::default()].iter()).unwrap();
        }
        log.erase().unwrap();

        assert_eq!(log.read(LogFrom::Start, &AccessFilter::default()).unwrap().records, []);
        assert!(log.newest_time_ms() > 0);
    }

    #[test]
    fn a_tail_counts_the_matching_requests_of_both_files() {
        let directory = TestDirectory::new("tail");
        let log = filled_log(directory.0.as_path(), 1_500_000);
        assert!(aside(&log.path).exists());
        assert_eq!(log.newest_time_ms(), 9_999);

        for count in [0, 2, 5_000, 10_000, 20_000] {
            let wanted = Vec::from_iter(10_000_u64.saturating_sub(count)..10_000);
            assert!(read_times(&log, LogFrom::Tail(count), false) == wanted, "{count}");
        }
        assert_eq!(read_times(&log, LogFrom::Tail(4), true), [6000, 7000, 8000, 9000]);
        assert_eq!(read_times(&log, LogFrom::Start, true).len(), 10);
    }

    #[test]
    fn the_log_keeps_only_its_newest_two_files() {
        let directory = TestDirectory::new("bound");
        let log = filled_log(directory.0.as_path(), 300_000);
        let times = read_times(&log, LogFrom::Start, false);
        assert!((1_000..4_000).contains(&times.len()), "{}", times.len());
        assert!(times.iter().copied().eq(times[0]..10_000));
    }
}
