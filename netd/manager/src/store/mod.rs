//! The managers' store: the I/O shell around Raft, the log and the state machine.
//!
//! One thread ticks Raft, writes, syncs, applies and answers. A [`Store`] is a cheap handle to it. Once
//! [`Store::propose`] returns, the change survives `kill -9` and a power cut.
//!
//! After a failed fsync the disk's content is unknown. The thread then stops, [`Store::fatal`] gives the reason, and
//! netd must exit at once.

mod driver;
mod files;
mod held_proposals;
mod recovery;
mod stall_filter;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex, atomic::Ordering, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use cluster::state::{Applied, CodecError, Command, CommandRefusal, ConfChange, InitCluster, RequestOutcome, State};
use driver::{StoreRequest, StoreShared, StoreThread};
use files::LogFiles;
use model::{Code, Intent, problem::Problem};
use netd_liveness::watchdog::with_keepalive;
use netd_raft::{
    log::Disk,
    node::{Input, RaftNodeError, Status},
    peer::{Conf, Entry, EntryBody, Message},
};
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use tokio::sync::oneshot;

pub use stall_filter::RaftSender;

/// Longest wait for a proposal. Afterwards its outcome is unknown; the same request id may be sent again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Most proposals that wait for the thread; more are refused as overload.
const MAX_QUEUED: usize = 4096;

/// Maximum bytes of queued messages from other managers. Further ones are dropped.
const MAX_INBOUND: usize = 64 << 20;

/// Why the log cannot be opened, or can no longer be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("cannot open the log's folder {dir}: {source}; hint: check its owner and the disk")]
    Folder { dir: String, source: io::Error },
    /// Another netd has it open.
    #[error("the log in {0} is open in another process; hint: stop the other netd, or set another state folder")]
    Locked(String),
    /// A recovery renames the log's directory, which the kernel refuses for a mount point.
    #[error("the log's directory {0} is a mount point, so it cannot be replaced")]
    MountPoint(String),
    /// A recovery has put its new log in place, but the disk has not confirmed that.
    #[error("cannot sync the exchange of the logs, so the old one stays in {old_log}: {source}")]
    ExchangeNotSynced { old_log: String, source: io::Error },
    /// There is no log.
    #[error(
        "there is no log in {0}; hint: check that its disk is mounted; if the log is lost, go back to a backup: netctl cluster restore FILE"
    )]
    Missing(String),
    /// [`Store::create`] found an existing cluster.
    #[error("there is a cluster in {0} already; try: netctl status")]
    Exists(String),
    /// The first command was refused; nothing was left behind.
    #[error("cannot create the cluster: {0}")]
    Refused(CommandRefusal),
    /// The manager: its log, Raft, or the state machine.
    #[error(transparent)]
    Manager(#[from] RaftNodeError),
    /// The kernel gave no entropy.
    #[error("the kernel returned no random bytes; hint: a kernel with getrandom(2)")]
    Random,
    #[error("cannot start the log's thread: {0}; hint: a higher limit of processes")]
    Thread(io::Error),
}

/// Why a proposal failed, or has an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state machine, or its codec, refused it. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] CommandRefusal),
    /// Another manager leads, or nobody does. Nothing was changed.
    #[error("this manager does not lead; hint: ask the leader: netctl cluster members")]
    NotLeader,
    /// Leadership changed in flight, so the command may or may not commit. Retrying under the same id is safe.
    #[error("the change may or may not have been made: {0}; try: netctl cluster members")]
    Unknown(String),
    /// The command may or may not commit: no majority in time, overload, or a failed log.
    #[error("the change was not agreed on: {0}; try: netctl cluster members")]
    Unavailable(String),
}

impl From<CodecError> for ProposeError {
    fn from(e: CodecError) -> Self {
        ProposeError::Refused(CommandRefusal::new(
            Code::Invalid,
            e.to_string(),
            "a shorter command, environment or list",
        ))
    }
}

/// A shared handle to this manager's log. The thread ends on [`Store::shutdown`] or with the last clone.
#[derive(Clone)]
pub struct Store {
    requests: mpsc::Sender<StoreRequest>,
    shared: Arc<StoreShared>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl Store {
    /// Creates a single-manager cluster and applies `init`. Blocks on the disk.
    ///
    /// Removes the leftovers of an attempt that died before its first command was acknowledged.
    pub fn create(
        dir: &Path,
        log_key: [u8; 32],
        init: InitCluster,
        transport: RaftSender,
    ) -> Result<Store, StoreError> {
        Store::create_with(dir, log_key, vec![Command::InitCluster(init)], transport)
    }

    /// Like [`Store::create`], but applies all `commands` before anything can read the state. The first one must be
    /// [`Command::InitCluster`].
    pub fn create_with(
        dir: &Path,
        log_key: [u8; 32],
        commands: Vec<Command>,
        transport: RaftSender,
    ) -> Result<Store, StoreError> {
        if Store::open_initialised(dir, &log_key, discarding_sender())?.is_some() {
            return Err(StoreError::Exists(dir.display().to_string()));
        }

        let mut driver = StoreThread::create(Store::files(dir)?, &log_key, transport)?;
        for command in commands {
            let (answer, mut answered) = oneshot::channel();
            driver.shared().queued.fetch_add(1, Ordering::Relaxed);
            driver.accept(StoreRequest::Propose {
                request: random_request_id()?,
                command: Box::new(command),
                answer,
            });
            driver.process_ready()?;

            let refused = match answered.try_recv() {
                Ok(Ok(Ok(_))) => continue,
                Ok(Ok(Err(refusal)) | Err(ProposeError::Refused(refusal))) => refusal,
                Ok(Err(e)) => CommandRefusal::new(Code::Internal, e.to_string(), "netctl cluster init"),
                Err(_) => CommandRefusal::new(
                    Code::Internal,
                    "the first command was not applied",
                    "netctl cluster init",
                ),
            };

            drop(driver);
            let mut files = Store::files(dir)?;
            files.wipe().map_err(|e| directory_error(dir, e))?;
            return Err(StoreError::Refused(refused));
        }
        Store::spawn(driver)
    }

    /// Opens the existing log. Returns `None` if this node is not a manager. Blocks on the disk.
    pub fn open(dir: &Path, log_key: [u8; 32], transport: RaftSender) -> Result<Option<Store>, StoreError> {
        match Store::open_initialised(dir, &log_key, transport)? {
            Some(driver) => Store::spawn(driver).map(Some),
            None => Ok(None),
        }
    }

    /// Creates an empty log for the leader to fill. The Raft `id` must never have been used. Blocks on the disk.
    pub fn join(dir: &Path, log_key: [u8; 32], id: u64, transport: RaftSender) -> Result<Store, StoreError> {
        Store::spawn(StoreThread::join(Store::files(dir)?, &log_key, id, transport)?)
    }

    /// Creates a single-manager log from `state`. The directory must be empty. Blocks on the disk.
    pub fn restore(dir: &Path, log_key: [u8; 32], id: u64, state: &State) -> Result<(), StoreError> {
        StoreThread::restore(Store::files(dir)?, &log_key, id, state)
    }

    /// Deletes the log in a folder, if there is one. Blocks on the disk.
    pub fn wipe(dir: &Path) -> Result<(), StoreError> {
        if !dir.is_dir() {
            return Ok(());
        }
        Store::files(dir)?.wipe().map_err(|e| directory_error(dir, e))
    }

    /// Opens the log, if there is one. Deletes a founder's log whose first command never committed.
    fn open_initialised(
        dir: &Path,
        key: &[u8; 32],
        transport: RaftSender,
    ) -> Result<Option<StoreThread<LogFiles>>, StoreError> {
        if !dir.is_dir() {
            return Ok(None);
        }
        let Some(driver) = StoreThread::open(Store::files(dir)?, key, transport)? else {
            return Ok(None);
        };
        // A joining manager has no state until the leader sends it.
        if driver.read(State::is_initialised) || driver.joins() {
            return Ok(Some(driver));
        }

        drop(driver);
        tracing::info!("removing the log of a cluster that was never initialised");
        Store::files(dir)?.wipe().map_err(|e| directory_error(dir, e))?;
        Ok(None)
    }

    fn files(dir: &Path) -> Result<LogFiles, StoreError> {
        LogFiles::open(dir).map_err(|e| match e.kind() {
            io::ErrorKind::WouldBlock => StoreError::Locked(dir.display().to_string()),
            _ => directory_error(dir, e),
        })
    }

    fn spawn<D: Disk + Send + 'static>(driver: StoreThread<D>) -> Result<Store, StoreError> {
        let (requests, queue) = mpsc::channel();
        let shared = driver.shared();
        let thread = std::thread::Builder::new()
            .name("raft".into())
            .spawn(move || driver.run(&queue))
            .map_err(StoreError::Thread)?;
        Ok(Store {
            requests,
            shared,
            thread: Arc::new(Mutex::new(Some(thread))),
        })
    }

    /// Proposes a command and waits until it is applied here. Returns its revision and result.
    pub async fn propose(&self, command: Command) -> Result<(u64, Applied), ProposeError> {
        let request = random_request_id().map_err(|e| ProposeError::Unavailable(e.to_string()))?;
        self.propose_as(request, command).await
    }

    /// Like [`Store::propose`], with the caller's request id. A repeated id returns the first result without applying
    /// the command again.
    pub async fn propose_as(&self, request: u128, command: Command) -> Result<(u64, Applied), ProposeError> {
        if self.shared.queued.fetch_add(1, Ordering::Relaxed) >= MAX_QUEUED {
            self.shared.queued.fetch_sub(1, Ordering::Relaxed);
            return Err(ProposeError::Unavailable("too many changes are pending".into()));
        }

        let (answer, answered) = oneshot::channel();
        let ask = StoreRequest::Propose {
            request,
            command: Box::new(command),
            answer,
        };
        let outcome: RequestOutcome = self.ask(ask, answered).await?;
        Ok(outcome?)
    }

    /// Waits until the local state includes all writes acknowledged before the call. Returns the last applied index.
    pub async fn settle(&self) -> Result<u64, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.ask(StoreRequest::Read(answer), answered).await
    }

    /// Changes Raft's membership and returns the new configuration.
    pub async fn change(&self, change: ConfChange, force: bool) -> Result<Conf, ProposeError> {
        let (answer, answered) = oneshot::channel();
        self.ask(StoreRequest::Change { change, force, answer }, answered).await
    }

    /// Passes an event to Raft: a message, a delivery report, a round-trip time or a transfer request.
    pub fn input(&self, input: Input) {
        // `Store::fatal` reports a stopped store.
        let _ = self.requests.send(StoreRequest::Input(input));
    }

    /// Queues another manager's message. Returns `false` if the queue is full; Raft will resend it.
    pub fn message(&self, message: Message) -> bool {
        let octets = estimate_size(&message);
        if self.shared.inbound.fetch_add(octets, Ordering::Relaxed) > MAX_INBOUND {
            self.shared.inbound.fetch_sub(octets, Ordering::Relaxed);
            return false;
        }
        let message = Box::new(message);
        self.requests.send(StoreRequest::Message { message, octets }).is_ok()
    }

    async fn ask<T>(
        &self,
        ask: StoreRequest,
        answered: oneshot::Receiver<Result<T, ProposeError>>,
    ) -> Result<T, ProposeError> {
        let unavailable = |why: &str| Err(ProposeError::Unavailable(why.into()));
        if self.requests.send(ask).is_err() {
            return unavailable(&self.stop_reason());
        }
        match with_keepalive(tokio::time::timeout(REQUEST_TIMEOUT, answered)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => unavailable(&self.stop_reason()),
            Err(_) if self.status().disk_full => unavailable("the disk of this manager's log is full"),
            Err(_) => unavailable("no majority of the managers agreed in time"),
        }
    }

    fn stop_reason(&self) -> String {
        let why = self.shared.fatal.borrow().clone();
        why.unwrap_or_else(|| "this manager's log is closed".into())
    }

    /// Watches the intent, which changes once for each applied batch. It is updated before proposers are answered;
    /// subscribers are notified afterwards.
    pub fn intent(&self) -> watch::Receiver<Arc<Intent>> {
        self.shared.intent.subscribe()
    }

    /// Reads the whole state, including secrets. `f` must be quick, because it blocks applying entries.
    ///
    /// The state is too large to copy for each reader, so `f` runs under its lock, and must not call this method again.
    pub fn with<T>(&self, f: impl FnOnce(&State) -> T) -> T {
        netd_support::sync::without_reentry("the managers' state", || f(&self.shared.state.read().ignore_poison()))
    }

    /// Describes the damage that was repaired when the log was opened, for `netctl status`.
    pub fn repaired_damage(&self) -> Option<Problem> {
        self.shared.repaired_damage.get().cloned()
    }

    /// Term, leader, indices, voters.
    pub fn status(&self) -> Status {
        self.shared.status.borrow().clone()
    }

    /// Notifies of changes in leader, membership and learner progress. To wait for an entry, use [`Store::reached`].
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.shared.status.subscribe()
    }

    /// Waits until the entry at `index` is applied here. Never completes if the thread has stopped.
    pub async fn reached(&self, index: u64) {
        let mut applied = self.shared.applied.subscribe();
        if with_keepalive(applied.wait_for(|a| *a >= index)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Becomes `Some(why)` when the log can no longer be written: netd must exit at once.
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.shared.fatal.subscribe()
    }

    /// Stops the thread and closes the files. Acknowledged writes are already durable; pending ones get no answer.
    pub async fn shutdown(&self) {
        let _ = self.requests.send(StoreRequest::Stop);
        let thread = self.thread.clone();
        let join = move || {
            // The lock is held while joining, so that a second caller waits too, even if the first was cancelled.
            let mut thread = thread.lock().ignore_poison();
            thread.take().map(JoinHandle::join)
        };
        let _ = netd_support::sync::spawn_blocking(join).await;
    }
}

fn directory_error(dir: &Path, source: io::Error) -> StoreError {
    StoreError::Folder {
        dir: dir.display().to_string(),
        source,
    }
}

/// A sender that discards messages, for a single manager.
pub fn discarding_sender() -> RaftSender {
    Box::new(|_| {})
}

fn random_request_id() -> Result<u128, StoreError> {
    Ok(u128::from_le_bytes(driver::random()?))
}

/// Approximate size of a message, in bytes.
pub(crate) fn estimate_size(message: &Message) -> usize {
    const MESSAGE_OVERHEAD: usize = 64;
    const ENTRY_OVERHEAD: usize = 32;

    let entry_size = |entry: &Entry| match &entry.body {
        EntryBody::Command(bytes) => ENTRY_OVERHEAD + bytes.len(),
        EntryBody::Empty | EntryBody::Conf(_) => ENTRY_OVERHEAD,
    };
    let entries: usize = message.entries.iter().map(entry_size).sum();
    let snapshot = message.snapshot.as_ref().map_or(0, |snapshot| snapshot.data.len());
    MESSAGE_OVERHEAD + message.context.len() + snapshot + entries
}
