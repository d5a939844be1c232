//! Applies changes to a watch's change log, and publishes each new version to the watchers.
//!
//! Each log has one writer. It stores a change in the journal before a watcher can see it, so its methods
//! block.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use model::{
    ApiError, Code,
    problem::{Cause, Problem},
};
use netd_lifecycle::Daemon;
use netd_support::{problems::Reporter, sync::watch};

use super::{
    Resource,
    change_log::{Batch, ChangeLog},
    journal::Journal,
    objects::Sources,
    position::{Position, cluster_prefix},
};

/// Pause after a failed write of the journal. The next attempt encodes the whole log.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The source that the log was last made equal to.
pub(super) enum Baseline {
    /// The log has not been updated since netd started.
    None,
    /// A snapshot of this node's own knowledge.
    Local(Sources),
    /// A position in the leader's log, which this log mirrors.
    Leader(Position),
}

impl Baseline {
    pub(super) fn on_leader(&self) -> Option<Position> {
        match self {
            Baseline::Leader(position) => Some(*position),
            Baseline::None | Baseline::Local(_) => None,
        }
    }
}

pub(super) struct Writer {
    /// Reports a failed write to the journal.
    reporter: Reporter,
    resource: Resource,
    published: watch::Sender<Arc<ChangeLog>>,
    journal: Journal,
    /// Whether changes are stored in the journal. The first watch turns this on; lists do not.
    pub(super) journaled: bool,
    /// When the last write to the journal failed, if it did.
    failed_at: Option<Instant>,
    /// Whether [`Writer::load`] has run.
    pub(super) loaded: bool,
    /// The newest revision of any batch, even of one without effect.
    pub(super) reached: u64,
    pub(super) baseline: Baseline,
}

/// Builds the error for a node whose state is older than a request needs.
pub(super) fn behind_error(has: u64, needs: u64) -> ApiError {
    let message = format!("this node has revision {has}, and has not caught up with revision {needs} yet");
    ApiError::new(Code::Unavailable, message, "again in a moment; netctl cluster members").because("behind")
}

impl Writer {
    pub(super) fn new(daemon: &Arc<Daemon>, resource: Resource, published: watch::Sender<Arc<ChangeLog>>) -> Writer {
        Writer {
            reporter: Reporter::new(Cause::Disk),
            resource,
            published,
            journal: Journal::new(daemon.watch_dir().join(resource.name())),
            journaled: false,
            failed_at: None,
            loaded: false,
            reached: 0,
            baseline: Baseline::None,
        }
    }

    pub(super) fn log(&self) -> Arc<ChangeLog> {
        self.published.borrow().clone()
    }

    /// Continues the log of an earlier netd, or starts a new one.
    pub(super) fn load(&mut self, cluster: &str) {
        let cluster = cluster_prefix(cluster);
        let stored = self.journal.read().filter(|log| log.end.cluster == cluster);
        self.loaded = true;
        self.journaled = stored.is_some();

        let history_only = self.resource == Resource::Events;
        let log = stored.unwrap_or_else(|| ChangeLog::new(cluster, history_only));
        self.published.send_replace(Arc::new(log));
    }

    pub(super) fn start_journal(&mut self) {
        self.journaled = true;
        self.store(&self.log(), &Batch::default());
    }

    /// Drops the history, also from the journal.
    pub(super) fn clear_history(&mut self) {
        let mut log = ChangeLog::clone(&self.log());
        log.clear_history();
        self.journal = Journal::new(self.journal.path.clone());
        self.store(&log, &Batch::default());
        self.published.send_replace(Arc::new(log));
    }

    /// Adds the difference between the baseline and `now`.
    pub(super) fn advance(&mut self, now: Sources) {
        let (complete, before) = match std::mem::replace(&mut self.baseline, Baseline::None) {
            Baseline::Local(before) => (false, before),
            Baseline::None | Baseline::Leader(_) => (true, Sources::default()),
        };
        let changes = self.resource.changes(&before, &now);
        self.commit(Batch {
            revision: now.intent.revision,
            complete,
            changes,
        });
        self.baseline = Baseline::Local(now);
    }

    /// Applies a batch. If it has any effect, stores and publishes the new log.
    pub(super) fn commit(&mut self, batch: Batch) {
        let mut log = ChangeLog::clone(&self.log());
        self.reached = self.reached.max(batch.revision);

        let before = log.end;
        let batch = log.apply(batch);
        if log.end != before {
            self.store(&log, &batch);
            self.published.send_replace(Arc::new(log));
        }
    }

    /// Writes to the journal. A failure shows in the node's status, and does not stop the watches.
    fn store(&mut self, log: &ChangeLog, batch: &Batch) {
        if !self.journaled || self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY) {
            return;
        }

        let problem = self.journal.write(log, batch).err().map(|e| {
            let path = self.journal.path.display();
            Problem::new(
                format!("cannot write {path}: {e}; its watches cannot resume after a restart"),
                "df -h",
            )
        });
        self.failed_at = problem.as_ref().map(|_| Instant::now());
        self.reporter.set(problem);
    }
}
