//! The files of the audit log. A thread appends to them and rotates them, so that a slow disk blocks no request.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use model::problem::{Cause, Problem};
use netd_config::Config;
use netd_util::IgnorePoison;
use serde::Serialize;
use tokio::sync::{mpsc, oneshot};

/// Entries that wait for the disk. Further ones are counted as lost.
const QUEUE_DEPTH: usize = 8192;
/// Under load the thread pauses so long, to write many lines at once.
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// Each file rotates by itself, so that frequent entries cannot displace rare ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuditFile {
    /// Changes of the cluster, and reads of tokens and keys.
    Changes,
    Endpoints,
    /// Runners' reports of state and health.
    Reports,
    /// Openings of streams to programs. The program records the changes that they carry.
    Streams,
    /// Requests without the role that they need.
    Denied,
}

impl AuditFile {
    fn name(self) -> &'static str {
        match self {
            AuditFile::Changes => "changes.log",
            AuditFile::Endpoints => "endpoints.log",
            AuditFile::Reports => "reports.log",
            AuditFile::Streams => "streams.log",
            AuditFile::Denied => "denied.log",
        }
    }
}

/// The entries that a file has lost since its last line.
#[derive(Default)]
struct Loss {
    count: u64,
    latest_cause: String,
}

#[derive(Default)]
struct Losses(Mutex<BTreeMap<AuditFile, Loss>>);

impl Losses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<AuditFile, Loss>> {
        self.0.lock().ignore_poison()
    }

    fn add(&self, file: AuditFile, count: u64, cause: String) {
        let mut losses = self.lock();
        let loss = losses.entry(file).or_default();
        loss.count += count;
        loss.latest_cause = cause;
    }
}

struct QueuedLine {
    file: AuditFile,
    json: String,
    done: oneshot::Sender<()>,
}

/// The handle through which requests are recorded. The writer's thread ends when it is dropped.
pub struct AuditLog {
    dir: PathBuf,
    queue: mpsc::Sender<QueuedLine>,
    losses: Arc<Losses>,
}

impl AuditLog {
    pub(crate) fn start(config: &Config) -> io::Result<AuditLog> {
        let (queue, entries) = mpsc::channel(QUEUE_DEPTH);
        let log = AuditLog {
            dir: config.audit_dir(),
            queue,
            losses: Arc::default(),
        };
        let writer = AuditWriter {
            dir: log.dir.clone(),
            max_size: config.audit.max_size,
            keep: config.audit.keep.get(),
            losses: log.losses.clone(),
        };
        std::thread::Builder::new()
            .name("audit".into())
            .spawn(move || writer.run(entries))?;
        Ok(log)
    }

    /// Queues a JSON object. The receiver completes when the kernel has the line, or the entry is lost.
    pub fn append(&self, file: AuditFile, entry: &impl Serialize) -> oneshot::Receiver<()> {
        let json = serde_json::to_string(entry).unwrap_or_default();
        let (done, written) = oneshot::channel();
        if self.queue.try_send(QueuedLine { file, json, done }).is_err() {
            self.losses.add(file, 1, "the disk is too slow".to_owned());
        }
        written
    }

    /// Returns a problem while a file is losing entries.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let losses = self.losses.lock();
        let (file, Loss { count, latest_cause }) = losses.first_key_value()?;
        Some(
            Problem::new(
                format!(
                    "the audit log {} lacks its last entries ({count}): {latest_cause}",
                    self.dir.join(file.name()).display()
                ),
                "check audit.dir and its disk: df -h",
            )
            .caused_by(Cause::Disk),
        )
    }
}

/// A log file that is open for appending.
struct OpenFile {
    file: File,
    /// In bytes.
    size: u64,
}

struct AuditWriter {
    dir: PathBuf,
    /// The size in bytes beyond which a file is rotated.
    max_size: u64,
    /// The number of rotated files to keep.
    keep: u8,
    losses: Arc<Losses>,
}

impl AuditWriter {
    fn run(&self, mut entries: mpsc::Receiver<QueuedLine>) {
        let mut batch = Vec::new();
        while entries.blocking_recv_many(&mut batch, QUEUE_DEPTH) > 0 {
            // Each batch opens its files anew, so that other programs may move or delete them.
            let mut open = BTreeMap::new();
            let is_busy = batch.len() > 1;
            for lines in batch.chunk_by(|left, right| left.file == right.file) {
                let file = lines[0].file;
                self.write_run(file, open.entry(file).or_default(), lines);
            }

            for line in batch.drain(..) {
                let _ = line.done.send(());
            }
            if is_busy {
                std::thread::sleep(BATCH_PAUSE);
            }
        }
    }

    /// Writes one or more consecutive lines of the same file with as few calls as possible.
    ///
    /// `open` caches the file within a batch. It is `None` before the first write, and after a failed one.
    fn write_run(&self, file: AuditFile, open: &mut Option<OpenFile>, lines: &[QueuedLine]) {
        // The first write opens the file, and so reveals its size.
        let (first, rest) = lines.split_at(1);
        self.write(file, open, first);

        // Near the limit, write line by line, so that the file can rotate between any two.
        let size: u64 = lines.iter().map(|line| line.json.len() as u64 + 1).sum();
        let all_fit = open.as_ref().is_some_and(|open| open.size + size <= self.max_size);
        let lines_per_write = if all_fit { lines.len() } else { 1 };
        for chunk in rest.chunks(lines_per_write) {
            self.write(file, open, chunk);
        }
    }

    /// Appends the lines, or counts them as lost. The first line after a loss gets the field `lost_before`.
    fn write(&self, file: AuditFile, open: &mut Option<OpenFile>, lines: &[QueuedLine]) {
        let mut text: String = lines.iter().flat_map(|line| [&line.json, "\n"]).collect();
        let lost = self.losses.lock().remove(&file).map_or(0, |loss| loss.count);
        if lost > 0 {
            // Each line is a JSON object, so the first brace opens the first entry.
            text = text.replacen('{', &format!("{{\"lost_before\":{lost},"), 1);
        }

        let path = self.dir.join(file.name());
        match self.append_text(&path, open.take(), &text) {
            Ok(still_open) => *open = Some(still_open),
            Err(e) => {
                // Warn only at the start of a series of losses.
                if lost == 0 {
                    tracing::warn!("cannot write the audit log {}: {e}", path.display());
                }
                self.losses.add(file, lost + lines.len() as u64, e.to_string());
            }
        }
    }

    /// Appends `text`, after rotating the file if it would grow too large. Returns the file for the next call.
    fn append_text(&self, path: &Path, open: Option<OpenFile>, text: &str) -> io::Result<OpenFile> {
        let OpenFile { mut file, mut size } = match open {
            Some(open) => open,
            None => {
                let file = self.open(path)?;
                let size = file.metadata()?.size();
                OpenFile { file, size }
            }
        };
        if size > 0 && size + text.len() as u64 > self.max_size {
            self.rotate(path)?;
            file = self.open(path)?;
            size = 0;
        }

        // A full disk may take half a line, which is cut off again.
        file.write_all(text.as_bytes())
            .inspect_err(|_| drop(file.set_len(size)))?;
        size += text.len() as u64;
        Ok(OpenFile { file, size })
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        let open = || File::options().append(true).create(true).mode(0o600).open(path);
        open().or_else(|_| {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
            open()
        })
    }

    fn rotate(&self, path: &Path) -> io::Result<()> {
        let rotated = |age: u8| path.with_extension(format!("log.{age}"));
        for age in (1..self.keep).rev() {
            match fs::rename(rotated(age), rotated(age + 1)) {
                Err(e) if e.kind() != ErrorKind::NotFound => return Err(e),
                _ => {}
            }
        }
        fs::rename(path, rotated(1))
    }
}
