//! Task records that survive a restart of netd-run, one file per task.
//!
//! Tasks keep running without netd-run, and the next one adopts them from these records. A record is written
//! before its task starts, so that no task is ever started twice.

use std::{
    collections::BTreeSet,
    fs, io,
    net::IpAddr,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::Context as _;
use model::{
    EndpointId,
    api::TaskStatus,
    problem::{Cause, Problem},
    reasons::TaskReason,
};
use netd_support::problems::Reporter;
use netd_util::IgnorePoison;
use nix::fcntl::{Flock, FlockArg};
use serde::{Deserialize, Serialize};

use crate::{
    container::ContainerRecord,
    files::{self, Files},
    process::ProcessIdentity,
    run::Run,
    task::TaskOrder,
};

/// The largest record that is read. A task's command and environment together fit in a 1 MiB request.
const MAX_RECORD_BYTES: u64 = 4 << 20;

/// How long to wait for another netd-run to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The ending of an empty file that stands for a task between its first attach and its first record.
const ATTACH_NOTE_SUFFIX: &str = ".attaching";

/// A task as it was last known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskRecord {
    /// The assignment that it runs.
    pub(crate) order: TaskOrder,
    /// Namespace that netd gave it.
    pub(crate) netns: PathBuf,
    /// Text of its `/etc/resolv.conf`.
    pub(crate) resolv_conf: String,
    /// `None` if the process was about to start.
    pub(crate) process: Option<ProcessIdentity>,
    /// Its container, from before the creation until the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) container: Option<ContainerRecord>,
    /// The identity of its last container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) run: Option<Run>,
    /// Restarts so far.
    pub(crate) restarts: u32,
    /// Restarts that count towards the restart policy.
    #[serde(default)]
    pub(crate) recent: u32,
    /// Its addresses, for health checks.
    #[serde(default)]
    pub(crate) addresses: Vec<IpAddr>,
    /// The last reported health.
    #[serde(default)]
    pub(crate) health: Option<bool>,
    /// When it began to run, seconds since 1970; 0: not known.
    #[serde(default)]
    pub(crate) since: u64,
    /// Its endpoint is being drained, and will take no connections again.
    #[serde(default)]
    pub(crate) draining: bool,
    /// The final status, if the task will not restart here.
    #[serde(default)]
    pub(crate) done: Option<TaskStatus>,
    /// The reason of `done`, which is no part of a status's JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) done_reason: Option<TaskReason>,
}

/// The key under which a failed write of a task's files is reported.
fn write_key(id: &EndpointId) -> String {
    format!("write {id}")
}

/// The state folder.
#[derive(Debug, Clone)]
pub(crate) struct RecordStore {
    folder: PathBuf,
    // Held for as long as we live: two netd-run on one folder would start every task twice.
    _lock: Arc<Flock<fs::File>>,
    /// Reports the files that could not be written or read.
    reporter: Arc<Reporter>,
    /// The tasks whose record could not be read.
    unreadable: Arc<Mutex<BTreeSet<EndpointId>>>,
}

impl RecordStore {
    /// Opens or creates the directory, and locks it.
    pub(crate) fn open(folder: &Path) -> anyhow::Result<Self> {
        // Environments of tasks may hold secrets.
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .map_err(|e| {
                Problem::new(
                    format!("cannot make the state folder {}: {e}", folder.display()),
                    "use another --state-dir",
                )
            })?;

        let path = folder.join("lock");
        let file = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|e| {
                Problem::new(
                    format!("cannot open {}: {e}", path.display()),
                    "use another --state-dir",
                )
            })?;
        let lock = lock(file).map_err(|e| {
            Problem::new(
                format!("another netd-run is using {}: {e}", folder.display()),
                "use --state-dir with another folder",
            )
        })?;

        Ok(RecordStore {
            // Docker mounts only absolute paths.
            folder: std::path::absolute(folder)?,
            _lock: Arc::new(lock),
            reporter: Arc::new(Reporter::new(Cause::Disk)),
            unreadable: Arc::default(),
        })
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The tasks whose records [`RecordStore::load`] has skipped.
    pub(crate) fn unreadable_records(&self) -> Vec<EndpointId> {
        self.unreadable.lock().ignore_poison().iter().cloned().collect()
    }

    fn note_write(&self, id: &EndpointId, path: &Path, result: &io::Result<()>) {
        let failure = result.as_ref().err();
        let problem = failure.map(|e| Problem::new(format!("netd-run cannot write {}: {e}", path.display()), "df -h"));
        self.reporter.set_for(&write_key(id), problem);
    }

    fn note_unreadable(&self, path: &Path, error: &io::Error) {
        tracing::warn!("skipping the unreadable record {}: {error}", path.display());

        let Some(id) = path
            .file_stem()
            .and_then(|stem| stem.to_str()?.parse::<EndpointId>().ok())
        else {
            return;
        };
        let message = format!(
            "netd-run could not read {}, and therefore kills and replaces {id}: {error}",
            path.display()
        );
        let key = format!("read {id}");
        // The task is replaced within seconds, so only the first failure is news.
        if self.unreadable.lock().ignore_poison().insert(id) {
            self.reporter
                .set_expiring(&key, Some(Problem::new(message, "journalctl -u netd-run")));
        }
    }

    fn path(&self, id: &EndpointId) -> PathBuf {
        self.folder.join(format!("{id}.json"))
    }

    fn resolv_conf(&self, id: &EndpointId) -> PathBuf {
        self.folder.join(format!("{id}.resolv.conf"))
    }

    /// The paths of a task's own `resolv.conf` and `hosts`.
    pub(crate) fn files(&self, id: &EndpointId) -> Files {
        Files {
            resolv_conf: self.resolv_conf(id),
            hosts: Some(self.folder.join(format!("{id}.hosts"))),
        }
    }

    /// Where the output of a task's health command goes.
    pub(crate) fn health_output(&self, id: &EndpointId) -> PathBuf {
        self.folder.join(format!("{id}.health"))
    }

    /// Loads all records. Skips an unreadable one, and notes it for [`RecordStore::unreadable_records`].
    pub(crate) fn load(&self) -> anyhow::Result<Vec<TaskRecord>> {
        let list = fs::read_dir(&self.folder).with_context(|| format!("cannot read {}", self.folder.display()))?;
        let mut records = Vec::new();
        for entry in list {
            let path = entry
                .with_context(|| format!("cannot read {}", self.folder.display()))?
                .path();
            if path.extension().is_none_or(|e| e != "json") {
                continue;
            }
            match read_record(&path) {
                Ok(record) => records.push(record),
                // Its task has ended since the listing.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => self.note_unreadable(&path, &e),
            }
        }
        Ok(records)
    }

    fn attach_note(&self, id: &EndpointId) -> PathBuf {
        self.folder.join(format!("{id}{ATTACH_NOTE_SUFFIX}"))
    }

    /// Notes that the task is about to get an endpoint, so that the next netd-run can remove it after a crash.
    pub(crate) fn note_attach(&self, id: &EndpointId) -> anyhow::Result<()> {
        let path = self.attach_note(id);
        let written = fs::write(&path, "");
        self.note_write(id, &path, &written);
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    /// Removes the note of [`Self::note_attach`]. Call it before the task starts, once its record is saved.
    pub(crate) fn end_attach(&self, id: &EndpointId) {
        let _ = fs::remove_file(self.attach_note(id));
    }

    /// The tasks that may have an endpoint, but have never started.
    pub(crate) fn interrupted_attaches(&self) -> Vec<EndpointId> {
        let files = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        files
            .filter_map(|file| {
                file.file_name()
                    .to_str()?
                    .strip_suffix(ATTACH_NOTE_SUFFIX)?
                    .parse()
                    .ok()
            })
            .filter(|id| !self.path(id).exists())
            .collect()
    }

    pub(crate) fn get(&self, id: &EndpointId) -> io::Result<TaskRecord> {
        read_record(&self.path(id))
    }

    /// Writes a record atomically.
    pub(crate) fn save(&self, record: &TaskRecord) -> io::Result<()> {
        let id = &record.order.task.id;
        let written = self.write_record(record);
        self.note_write(id, &self.path(id), &written);
        written
    }

    fn write_record(&self, record: &TaskRecord) -> io::Result<()> {
        let text = serde_json::to_vec(record)?;
        let id = &record.order.task.id;
        let temporary = self.folder.join(format!("{id}.new"));
        let mut file = fs::OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temporary)?;
        io::Write::write_all(&mut file, &text)?;
        fs::rename(&temporary, self.path(id))
    }

    /// Writes a task's resolv.conf, in place: tasks that run see the file through a bind mount of it.
    pub(crate) fn save_resolv_conf(&self, id: &EndpointId, text: &str) -> io::Result<()> {
        files::write_in_place(&self.resolv_conf(id), text)
    }

    /// Deletes a task's record and files.
    pub(crate) fn forget(&self, id: &EndpointId) {
        self.reporter.set_for(&write_key(id), None);

        let files = self.files(id);
        let all = [
            self.path(id),
            files.resolv_conf,
            self.health_output(id),
            self.attach_note(id),
        ];
        for path in all.into_iter().chain(files.hosts) {
            if let Err(e) = fs::remove_file(&path)
                && e.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!("cannot remove {}: {e}", path.display());
            }
        }
    }
}

/// Locks `file` exclusively. Retries briefly, because a killed netd-run holds its lock until the kernel has torn
/// it down.
fn lock(mut file: fs::File) -> nix::Result<Flock<fs::File>> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((back, nix::Error::EWOULDBLOCK)) if Instant::now() < deadline => file = back,
            Err((_, e)) => return Err(e),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn read_record(path: &Path) -> io::Result<TaskRecord> {
    let size = fs::metadata(path)?.len();
    if size > MAX_RECORD_BYTES {
        return Err(io::Error::other(format!("it has {size} bytes")));
    }

    let mut record: TaskRecord = serde_json::from_slice(&fs::read(path)?)?;
    if let Some(done) = &mut record.done {
        done.reason = record.done_reason;
    }
    Ok(record)
}
