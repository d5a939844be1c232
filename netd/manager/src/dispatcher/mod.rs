//! The dispatcher: the part of a manager that serves the nodes' streams.
//!
//! Each node keeps one stream open, normally to the leader. The dispatcher sends it the *intent* (the cluster's desired
//! state) and queries, and keeps its latest status *report* in memory for the controllers and the API.
//!
//! `server` accepts connections and joins, `session` runs one stream, and `broadcast` prepares the updates that all
//! streams share. This file holds the state that they have in common.

mod acks;
mod backend;
mod broadcast;
mod cert_recovery;
mod copies;
mod delta_history;
mod report_filter;
mod server;
mod session;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use acks::AckTracker;
use broadcast::IntentBroadcast;
use cluster::redaction::{Edition, Redactor};
use delta_history::{DeltaHistory, DeltaPath};
use futures_util::future::BoxFuture;
use model::{
    api::{NodeHealth, TaskStatus},
    error::ApiError,
    ids::{EndpointId, NodeId},
    intent::{Intent, Role},
};
use netd_identity::{Csr, Issued};
use netd_rpc::{
    LocalDispatcher,
    message::{NodeAnswer, NodeQuery, NodeReport, ToNode},
    task_reports::is_valid_transition,
};
use netd_support::sync::watch;
use netd_util::{IgnorePoison, shell::Word};
use report_filter::{ReportFilter, escape_messages};
use tokio::{
    io::DuplexStream,
    sync::{Notify, mpsc, oneshot},
};

use crate::cluster_tasks::ReportedTasks;

pub(crate) use backend::{DispatcherBackend, Newcomer, PeerStream};
pub(crate) use report_filter::HeldSlots;

pub use backend::Leader;

/// A node's last report.
#[derive(Debug, Clone)]
pub struct ReceivedReport {
    pub report: NodeReport,
    pub at: Instant,
    /// Version of its netd.
    pub version: String,
    /// Whether its stream is open.
    pub connected: bool,
    /// The peer's address; `None` for the in-process stream.
    pub from: Option<SocketAddr>,
}

/// Why a node did not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// It has no stream open to this manager.
    #[error("{0} is not connected to this manager; try: netctl node ls")]
    NotConnected(NodeId),
    /// It did not answer in time.
    #[error("{node} did not answer in time; try: netctl node inspect {node}", node = Word(.0))]
    Timeout(NodeId),
}

/// Maximum messages queued for a node. Beyond that it has stopped reading, and its stream is closed.
pub(crate) const MAX_WAITING: usize = 256;
/// Delay before repeating a query to a node that has reconnected.
const QUERY_RETRY_DELAY: Duration = Duration::from_millis(20);

struct OpenStream {
    /// Tells this stream from earlier and later ones of the same node.
    number: u64,
    to: mpsc::Sender<ToNode>,
    /// Notified when a node acknowledges a different version of this node's rows.
    acks_changed: Arc<Notify>,
}

#[derive(Default)]
struct DispatcherState {
    nodes: BTreeMap<NodeId, Arc<ReceivedReport>>,
    sessions: BTreeMap<NodeId, OpenStream>,
    /// The last number given to a stream or a query.
    last_id: u64,
    pending_queries: BTreeMap<u64, (NodeId, oneshot::Sender<NodeAnswer>)>,
    acks: AckTracker,
    /// Increments for nodes that reconnect: of the whole intent, and of the latest redacted edition.
    recent: BTreeMap<Option<Edition>, DeltaHistory>,
    filter: ReportFilter,
    copies: copies::Copies,
}

/// A handle shared by all streams.
#[derive(Clone)]
pub struct Dispatcher {
    pub(crate) backend: Arc<dyn DispatcherBackend>,
    state: Arc<Mutex<DispatcherState>>,
    changed: Arc<watch::Sender<u64>>,
    /// Shared by all clones, so that every other receiver counts as a stream.
    rounds: Arc<watch::Receiver<Arc<IntentBroadcast>>>,
    redactor: Arc<Mutex<Redactor>>,
}

impl std::fmt::Debug for Dispatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hub").finish_non_exhaustive()
    }
}

impl Dispatcher {
    /// Spawns the task that broadcasts the intent. Panics outside an async runtime.
    pub fn new(backend: Arc<dyn DispatcherBackend>) -> Dispatcher {
        let state = Arc::<Mutex<DispatcherState>>::default();
        let changed = Arc::new(watch::Sender::new(0));
        let rounds = broadcast::start(&backend, {
            let state = state.clone();
            let changed = changed.clone();
            move |intent| follow_intent(&state, &changed, intent)
        });
        Dispatcher {
            backend,
            state,
            changed,
            rounds: Arc::new(rounds),
            redactor: Arc::default(),
        }
    }

    /// Restores the record of which slots each node has held. Call it before the first stream opens.
    pub(crate) fn restore_held_slots(&self, slots: HeldSlots) {
        let mut state = self.lock();
        state.filter = ReportFilter::new(slots, &self.backend.intent().borrow());
    }

    pub(crate) fn held_slots(&self) -> HeldSlots {
        self.lock().filter.slots.clone()
    }

    /// Subscribes to intent broadcasts.
    fn rounds(&self) -> watch::Receiver<Arc<IntentBroadcast>> {
        (*self.rounds).clone()
    }

    fn lock(&self) -> MutexGuard<'_, DispatcherState> {
        lock(&self.state)
    }

    /// Each node's last report.
    pub fn snapshot(&self) -> BTreeMap<NodeId, Arc<ReceivedReport>> {
        self.lock().nodes.clone()
    }

    /// Calls `visit` with each node's last report. The dispatcher is not locked meanwhile.
    pub fn each(&self, mut visit: impl FnMut(NodeId, &NodeReport)) {
        for (id, received) in self.snapshot() {
            visit(id, &received.report);
        }
    }

    /// The last reported status of the tasks that match `wanted`.
    pub fn tasks(&self, wanted: impl Fn(&EndpointId, &TaskStatus) -> bool) -> ReportedTasks {
        let mut out = ReportedTasks::new();
        self.each(|node, report| {
            let matching = report.tasks.iter().filter(|(id, t)| wanted(id, t));
            let matching: BTreeMap<_, _> = matching.map(|(id, t)| (id.clone(), t.clone())).collect();
            out.insert(node, matching);
        });
        out
    }

    /// Whether a node's stream is open here.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.lock().sessions.contains_key(&node)
    }

    /// Increments when a report or a node's connection state changes.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Sends a query to a node and waits up to `timeout` for its answer.
    ///
    /// The query is repeated if the node reconnects meanwhile, so it must be safe to run twice. The wait for a
    /// stream comes on top of `timeout`.
    pub async fn ask(&self, node: NodeId, ask: NodeQuery, timeout: Duration) -> Result<NodeAnswer, AskError> {
        let id = {
            let mut state = self.lock();
            state.last_id += 1;
            state.last_id
        };
        let _forget = ForgetQuery { dispatcher: self, id };

        let deadline = Instant::now() + timeout * 2;
        loop {
            let (tx, rx) = oneshot::channel();
            self.lock().pending_queries.insert(id, (node, tx));
            // A disconnected node retries only every few seconds, so allow it twice the time to connect.
            let remaining = deadline.saturating_duration_since(Instant::now());
            let Ok(Some(to)) = tokio::time::timeout(remaining, self.wait_for_stream(node)).await else {
                break Err(AskError::NotConnected(node));
            };

            let exchange = async {
                let ask = ask.clone();
                to.send(ToNode::Ask { id, ask }).await.ok()?;
                rx.await.ok()
            };
            match tokio::time::timeout(timeout, exchange).await {
                Ok(Some(answer)) => break Ok(answer),
                // The node has reconnected or is about to, because it or this manager has moved.
                Ok(None) => tokio::time::sleep(QUERY_RETRY_DELAY).await,
                Err(_) => break Err(AskError::Timeout(node)),
            }
        }
    }

    /// Waits for a node's stream. After a leader change, all nodes reconnect quickly.
    async fn wait_for_stream(&self, node: NodeId) -> Option<mpsc::Sender<ToNode>> {
        let mut changed = self.changed.subscribe();
        loop {
            let to = self.lock().sessions.get(&node).map(|session| session.to.clone());
            if to.is_some() {
                return to;
            }
            changed.changed().await.ok()?;
        }
    }

    /// Registers a node's stream and ends its previous one. Returns the stream's number for [`Self::close`], the queue
    /// of messages to send on it, and the signal that acknowledgements have changed.
    pub(crate) fn open(
        &self,
        node: NodeId,
        version: String,
        from: Option<SocketAddr>,
    ) -> (u64, mpsc::Receiver<ToNode>, Arc<Notify>) {
        let (to, rx) = mpsc::channel(MAX_WAITING);
        let acks_changed = Arc::new(Notify::new());
        let mut state = self.lock();
        state.last_id += 1;
        let number = state.last_id;
        let open = OpenStream {
            number,
            to,
            acks_changed: acks_changed.clone(),
        };
        if state.sessions.insert(node, open).is_some() {
            // Queries on the old stream will get no answer.
            state.pending_queries.retain(|_, (target, _)| *target != node);
        }

        let new = || ReceivedReport {
            report: NodeReport::default(),
            at: Instant::now(),
            version: String::new(),
            connected: true,
            from,
        };
        let entry = Arc::make_mut(state.nodes.entry(node).or_insert_with(|| new().into()));
        entry.connected = true;
        entry.version = version;
        entry.from = from;
        drop(state);

        self.notify_changed();
        (number, rx, acks_changed)
    }

    /// Marks a node as disconnected, unless a newer stream has replaced the stream `number`.
    pub(crate) fn close(&self, node: NodeId, number: u64) {
        let mut state = self.lock();
        if state
            .sessions
            .get(&node)
            .is_some_and(|session| session.number == number)
        {
            state.sessions.remove(&node);
            state.pending_queries.retain(|_, (target, _)| *target != node);
            if let Some(n) = state.nodes.get_mut(&node) {
                Arc::make_mut(n).connected = false;
            }
        }
        drop(state);
        self.notify_changed();
    }

    /// Stores a node's report, and wakes the sessions of the nodes whose rows it acknowledges.
    pub(crate) fn store_report(&self, node: NodeId, mut report: NodeReport) {
        let now = Instant::now();
        let mut state = self.lock();
        let DispatcherState {
            nodes,
            acks,
            sessions,
            filter,
            ..
        } = &mut *state;
        let Some(entry) = nodes.get_mut(&node).map(Arc::make_mut) else {
            // `open` has made the entry, so the node was removed from the cluster since.
            return;
        };

        for owner in acks.report(node, &report.held) {
            if let Some(session) = sessions.get(&owner) {
                session.acks_changed.notify_one();
            }
        }

        let received = report.tasks.clone();
        for (id, before, next) in entry.report.tasks.diff(&received) {
            if let Some((before, next)) = before.zip(next)
                && !may_follow(before, next)
            {
                report.tasks.insert(id.clone(), before.clone());
            }
        }

        escape_messages(&mut report, &entry.report);
        entry.report = filter.admit(node, report);
        entry.at = now;
        drop(state);
        self.notify_changed();
    }

    /// Hands a node's answer to the caller of [`Self::ask`].
    pub(crate) fn deliver_answer(&self, node: NodeId, id: u64, answer: NodeAnswer) {
        let mut state = self.lock();
        // Another node's answer to this question does not count.
        if state
            .pending_queries
            .get(&id)
            .is_some_and(|(target, _)| *target == node)
            && let Some((_, tx)) = state.pending_queries.remove(&id)
        {
            let _ = tx.send(answer);
        }
    }

    /// Returns the version of `owner`'s gossip rows that all living nodes have acknowledged, and the newest
    /// that any has.
    pub(crate) fn acknowledged_versions(&self, owner: NodeId, intent: &Intent) -> (Option<u64>, u64) {
        let living = intent.nodes.keys().copied();
        // Collected first, so that the backend is not called under the dispatcher's lock.
        let living = Vec::from_iter(living.filter(|n| self.backend.health(*n) == NodeHealth::Ready));
        let acks = &self.lock().acks;
        (acks.by_all(owner, living.into_iter()), acks.newest(owner))
    }

    /// Applies `intent` to the stored reports without waiting for its broadcast; see [`follow_intent`].
    pub(crate) fn follow_intent(&self, intent: &Intent) {
        follow_intent(&self.state, &self.changed, intent);
    }

    /// Encodes the increment from `from` to a round once for all streams, and keeps it for nodes that reconnect.
    fn encode_delta(&self, from: &Intent, round: &IntentBroadcast) -> std::io::Result<Arc<[u8]>> {
        let frame = round.frame(from)?;
        let edition = round.edition();
        let recent = &mut self.lock().recent;
        recent.retain(|other, _| other.zip(edition).is_none_or(|(other, edition)| other == edition));
        recent
            .entry(edition)
            .or_default()
            .push(from.revision, &round.intent, &frame);
        Ok(frame)
    }

    /// The increments since `revision`, and the resulting intent. Returns `None` if the history is too short.
    pub(crate) fn deltas_since(&self, revision: u64, edition: Option<Edition>) -> Option<DeltaPath> {
        self.lock().recent.get(&edition)?.since(revision)
    }

    fn notify_changed(&self) {
        notify_changed(&self.changed);
    }
}

/// Removes a query from the open ones, also if its caller has stopped waiting.
struct ForgetQuery<'a> {
    dispatcher: &'a Dispatcher,
    id: u64,
}

impl Drop for ForgetQuery<'_> {
    fn drop(&mut self) {
        self.dispatcher.lock().pending_queries.remove(&self.id);
    }
}

impl LocalDispatcher for Dispatcher {
    /// Opens an in-process stream for the manager's own `DispatcherClient`.
    fn open(&self, node: NodeId, revision: u64, version: String) -> DuplexStream {
        let (ours, theirs) = tokio::io::duplex(256 << 10);
        let dispatcher = self.clone();
        netd_support::sync::spawn(async move {
            if let Err(e) = session::serve(&dispatcher, ours, node, None, None, (revision, None), version).await {
                tracing::debug!(%node, error = %e, "local stream ended");
            }
        });
        theirs
    }

    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>> {
        self.backend.certify(csr, node, role)
    }
}

/// Whether a node that has reported `before` for a task may report `next`. If not, the earlier status stays.
fn may_follow(before: &TaskStatus, next: &TaskStatus) -> bool {
    if !next.state.is_told_by_nodes() {
        // Only managers set this state.
        return false;
    }
    // A replacement has the same id. So after a final state, `next` is of a new task whose start was missed.
    if before.state.is_end() {
        return true;
    }

    // A runner counts restarts from 0 again after a reboot, so its new task may look like the one that ran before.
    // Its own netd has checked the transition. A status that netd makes up for a silent runner has no time.
    let is_new_task = next.at != 0 && next.at != before.at;
    is_new_task || is_valid_transition(before, next)
}

fn lock(state: &Mutex<DispatcherState>) -> MutexGuard<'_, DispatcherState> {
    // A panic under the lock would leave the maps consistent.
    state.lock().ignore_poison()
}

fn notify_changed(changed: &watch::Sender<u64>) {
    changed.send_modify(|n| *n += 1);
}

/// Forgets the nodes that `intent` lacks, and filters the stored reports again by its placements.
fn follow_intent(state: &Mutex<DispatcherState>, changed: &watch::Sender<u64>, intent: &Intent) {
    let mut state = lock(state);
    let gone = Vec::from_iter(state.nodes.extract_if(.., |id, _| !intent.nodes.contains_key(id)));
    for (node, _) in &gone {
        state.acks.report(*node, &BTreeMap::new());
    }

    let admitted = state.filter.follow(intent);
    let reports_changed = !gone.is_empty() || !admitted.is_empty();
    for (node, report) in admitted {
        if let Some(entry) = state.nodes.get_mut(&node) {
            Arc::make_mut(entry).report = report;
        }
    }
    drop(state);

    if reports_changed {
        notify_changed(changed);
    }
}
