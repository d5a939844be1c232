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

/// For each file, the number of entries lost since its last line, and the latest cause.
#[derive(Default)]
struct Losses(Mutex<BTreeMap<AuditFile, (u64, String)>>);

impl Losses {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<AuditFile, (u64, String)>> {
        self.0.lock().ignore_poison()
    }

    fn add(&self, file: AuditFile, count: u64, cause: String) {
        let mut losses = self.lock();
        let loss = losses.entry(file).or_default();
        *loss = (loss.0 + count, cause);
    }
}

type QueuedLine = (AuditFile, String, oneshot::Sender<()>);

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
        let entry = serde_json::to_string(entry).unwrap_or_default();
        let (done, written) = oneshot::channel();
        if self.queue.try_send((file, entry, done)).is_err() {
            self.losses.add(file, 1, "the disk is too slow".to_owned());
        }
        written
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let losses = self.losses.lock();
        let (file, (count, cause)) = losses.first_key_value()?;
        Some(format!(
            "the audit log {} lacks its last entries ({count}): {cause}; hint: check audit.dir and its disk: df -h",
            self.dir.join(file.name()).display()
        ))
    }
}

struct AuditWriter {
    dir: PathBuf,
    max_size: u64,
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
            for lines in batch.chunk_by(|a, b| a.0 == b.0) {
                let (file, size) = (
                    lines[0].0,
                    lines.iter().map(|(_, line, _)| line.len() as u64 + 1).sum::<u64>(),
                );
                let open = open.entry(file).or_default();
                self.write(file, open, &lines[..1]);
                // A file rotates between lines.
                let all_fit = open.as_ref().is_some_and(|(_, used)| used + size <= self.max_size);
                for lines in lines[1..].chunks(if all_fit { lines.len() } else { 1 }) {
                    self.write(file, open, lines);
                }
            }
            for (_, _, done) in batch.drain(..) {
                let _ = done.send(());
            }
            if is_busy {
                std::thread::sleep(BATCH_PAUSE);
            }
        }
    }

    fn write(&self, file: AuditFile, open: &mut Option<(File, u64)>, lines: &[QueuedLine]) {
        let mut text: String = lines.iter().flat_map(|(_, line, _)| [line, "\n"]).collect();
        let lost = self.losses.lock().remove(&file).map_or(0, |(count, _)| count);
        if lost > 0 {
            text = text.replacen('{', &format!("{{\"lost_before\":{lost},"), 1);
        }
        let path = self.dir.join(file.name());
        match self.append_line(&path, open.take(), &text) {
            Ok(still_open) => *open = Some(still_open),
            Err(e) => {
                if lost == 0 {
                    tracing::warn!("cannot write the audit log {}: {e}", path.display());
                }
                self.losses.add(file, lost + lines.len() as u64, e.to_string());
            }
        }
    }

    /// Takes and returns the open file with its size.
    fn append_line(&self, path: &Path, open: Option<(File, u64)>, line: &str) -> io::Result<(File, u64)> {
        let (mut file, mut size) = match open {
            Some(open) => open,
            None => {
                let file = self.open(path)?;
                let size = file.metadata()?.size();
                (file, size)
            }
        };
        if size > 0 && size + line.len() as u64 > self.max_size {
            self.rotate(path)?;
            file = self.open(path)?;
            size = 0;
        }
        // A full disk may take half a line.
        file.write_all(line.as_bytes())
            .inspect_err(|_| drop(file.set_len(size)))?;
        Ok((file, size + line.len() as u64))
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
