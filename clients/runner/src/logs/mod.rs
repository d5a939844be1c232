//! Task logs: one bounded, timestamped file per task, swept after the task is gone.
//!
//! Tasks write directly to their files, so logging needs no daemon. netd-run watches the files grow and records the
//! times separately.

mod log_owner;
mod rotation;
mod sweep;
mod times;
mod watch;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
};

use model::{EndpointId, problem::Problem, stamps};
use netd_util::IgnorePoison;

pub(crate) use self::rotation::delay_rotation;

/// The size above which a log's timestamps are thinned out.
const MAX_TIMES_BYTES: u64 = 4 << 20;

/// Who may write to a log at present.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Writer {
    /// The task's process, which holds the file open.
    Process,
    /// Only netd-run, which copies the output of containers.
    NetdRun,
}

/// The log folder.
#[derive(Debug, Clone)]
pub(crate) struct Logs(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    /// The last seen length of each current task's log. Hold this lock to change a log or its timestamps.
    lengths: Mutex<LogLengths>,
}

type LogLengths = BTreeMap<EndpointId, u64>;

impl Logs {
    /// Opens the folder, made when missing.
    pub(crate) fn open(folder: &Path) -> anyhow::Result<Self> {
        fs::create_dir_all(folder.join(stamps::FOLDER)).map_err(|e| {
            Problem::new(
                format!("cannot make the log folder {}: {e}", folder.display()),
                "use another --log-dir",
            )
        })?;
        let logs = Logs(Arc::new(Inner {
            folder: folder.to_owned(),
            lengths: Mutex::default(),
        }));
        if let Err(e) = watch::start(&logs) {
            tracing::warn!(
                "log timestamps may be seconds late because {} cannot be watched: {e}; hint: a larger \
                 fs.inotify.max_user_instances",
                folder.display()
            );
        }
        Ok(logs)
    }

    /// A task's file.
    pub(crate) fn path(&self, id: &EndpointId) -> PathBuf {
        self.0.folder.join(format!("{id}.log"))
    }

    fn lengths(&self) -> MutexGuard<'_, LogLengths> {
        // After a panic under the lock, the lengths would simply be read again.
        self.0.lengths.lock().ignore_poison()
    }

    /// Starts tracking the log of a new or adopted task.
    pub(crate) fn track(&self, id: &EndpointId) {
        let mut lengths = self.lengths();
        match times::resume(&self.path(id)) {
            Ok(length) => {
                lengths.insert(id.clone(), length);
            }
            Err(e) => tracing::warn!("{id}: its log has no timestamps: {e}"),
        }
    }

    /// Like [`Logs::track`], for a new task. First sets aside the log of an earlier service with the same name.
    pub(crate) fn track_for_service(&self, id: &EndpointId, service: &str) {
        {
            let mut lengths = self.lengths();
            match self.set_owner(id, service) {
                Ok(false) => {}
                Ok(true) => {
                    lengths.remove(id);
                }
                Err(e) => tracing::warn!("{id}: its log may begin with lines of an earlier service of that name: {e}"),
            }
        }
        self.track(id);
    }

    /// Stops tracking the log of a task that is gone.
    pub(crate) fn untrack(&self, id: &EndpointId) {
        let mut lengths = self.lengths();
        self.stamp_growth(&mut lengths, id);
        lengths.remove(id);
    }

    /// Records a log's current length.
    fn record_length(&self, id: &EndpointId) {
        self.stamp_growth(&mut self.lengths(), id);
    }

    fn record_all_lengths(&self) {
        let mut lengths = self.lengths();
        let ids: Vec<EndpointId> = lengths.keys().cloned().collect();
        ids.iter().for_each(|id| self.stamp_growth(&mut lengths, id));
    }

    /// Records a timestamp if a tracked log's length has changed.
    fn stamp_growth(&self, lengths: &mut LogLengths, id: &EndpointId) {
        let Some(length) = lengths.get_mut(id) else { return };
        match times::record_length(&self.path(id), *length) {
            Ok(new_length) => *length = new_length,
            Err(e) => tracing::debug!("{id}: cannot save a log timestamp: {e}"),
        }
    }

    /// Bounds the size of a log and of its timestamps.
    pub(crate) fn trim(&self, id: &EndpointId, writer: Writer) {
        let mut lengths = self.lengths();
        self.stamp_growth(&mut lengths, id);
        let log = self.path(id);
        let trimmed = match writer {
            Writer::Process => rotation::free_old_part(&log, rotation::KEPT_BYTES),
            Writer::NetdRun => rotation::rotate_if_large(&log, rotation::KEPT_BYTES).map(|is_rotated| {
                if is_rotated && let Some(length) = lengths.get_mut(id) {
                    *length = 0;
                }
            }),
        };
        if let Err(e) = trimmed.and_then(|()| times::thin_if_large(&log, MAX_TIMES_BYTES)) {
            tracing::warn!("{id}: cannot trim its log: {e}");
        }
    }

    /// Periodic maintenance: trims the logs of the `living` tasks, and sweeps the others.
    pub(crate) fn maintain(&self, living: &BTreeMap<EndpointId, Writer>) {
        self.record_all_lengths();
        for (id, writer) in living {
            self.trim(id, *writer);
        }
        match self.sweep(&living.keys().cloned().collect()) {
            Ok(0) => {}
            Ok(logs) => tracing::info!(logs, "deleted the logs of removed tasks"),
            Err(e) => tracing::warn!("cannot delete old logs from {}: {e}", self.0.folder.display()),
        }
    }
}

/// Maps "not found" to `None`.
fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

/// Appends a suffix to a file name.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests;
