//! The dispatcher: holds the nodes' streams and latest reports, and sends them queries.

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
    task_reports::follows,
};
use netd_sync::watch;
use netd_util::IgnorePoison;
use report_filter::ReportFilter;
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
    #[error("{0} did not answer in time; try: netctl node inspect {0}")]
    Timeout(NodeId),
}

/// Maximum messages queued for a node. Beyond that it has stopped reading, and its stream is closed.
pub(crate) const MAX_WAITING: usize = 256;
/// Delay before repeating a query to a node that has reconnected.
const ANEW: Duration = Duration::from_millis(20);

struct OpenStream {
    number: u64,
    to: mpsc::Sender<ToNode>,
    /// Notified when a node acknowledges a different version of this node's rows.
    held: Arc<Notify>,
}

#[derive(Default)]
struct DispatcherState {
    nodes: BTreeMap<NodeId, Arc<ReceivedReport>>,
    sessions: BTreeMap<NodeId, OpenStream>,
    count: u64,
    asked: BTreeMap<u64, (NodeId, oneshot::Sender<NodeAnswer>)>,
    held: AckTracker,
    /// Increments for nodes that reconnect.
    recent: DeltaHistory,
    filter: ReportFilter,
    copies: copies::Copies,
}

/// A handle shared by all streams.
#[derive(Clone)]
pub struct Dispatcher {
    pub(crate) port: Arc<dyn DispatcherBackend>,
    state: Arc<Mutex<DispatcherState>>,
    changed: Arc<watch::Sender<u64>>,
    /// Shared by all clones, so that every other receiver counts as a stream.
    rounds: Arc<watch::Receiver<Arc<IntentBroadcast>>>,
}

impl std::fmt::Debug for Dispatcher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hub").finish_non_exhaustive()
    }
}

impl Dispatcher {
    /// Spawns the task that broadcasts the intent. Panics outside an async runtime.
    pub fn new(port: Arc<dyn DispatcherBackend>) -> Dispatcher {
        let (state, changed) = (
            Arc::<Mutex<DispatcherState>>::default(),
            Arc::new(watch::Sender::new(0)),
        );
        let rounds = broadcast::start(&port, {
            let (state, changed) = (state.clone(), changed.clone());
            move |intent| retain(&state, &changed, intent)
        });
        Dispatcher {
            port,
            state,
            changed,
            rounds: Arc::new(rounds),
        }
    }

    /// Call it before the first stream opens.
    pub(crate) fn restore_held_slots(&self, slots: HeldSlots) {
        let mut state = self.lock();
        state.filter = ReportFilter::new(slots, &self.port.intent().borrow());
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

    /// Calls `look` with each node's last report. The dispatcher is not locked meanwhile.
    pub fn each(&self, mut look: impl FnMut(NodeId, &NodeReport)) {
        for (id, received) in self.snapshot() {
            look(id, &received.report);
        }
    }

    /// The last reported status of the tasks that match `wanted`.
    pub fn tasks(&self, wanted: impl Fn(&EndpointId, &TaskStatus) -> bool) -> ReportedTasks {
        let mut out = ReportedTasks::new();
        self.each(|node, report| {
            let some = report.tasks.iter().filter(|(id, t)| wanted(id, t));
            let some: BTreeMap<_, _> = some.map(|(id, t)| (id.clone(), t.clone())).collect();
            out.insert(node, some);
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

    /// Sends a query to a node and waits for its answer.
    pub async fn ask(&self, node: NodeId, ask: NodeQuery, timeout: Duration) -> Result<NodeAnswer, AskError> {
        let id = {
            let mut s = self.lock();
            s.count += 1;
            s.count
        };
        let _forget = ForgetQuery { dispatcher: self, id };
        let until = Instant::now() + timeout * 2;
        loop {
            let (tx, rx) = oneshot::channel();
            self.lock().asked.insert(id, (node, tx));
            // A disconnected node retries only every few seconds, so allow it twice the time to connect.
            let left = until.saturating_duration_since(Instant::now());
            let Ok(Some(to)) = tokio::time::timeout(left, self.session(node)).await else {
                break Err(AskError::NotConnected(node));
            };
            let talk = async {
                let ask = ask.clone();
                to.send(ToNode::Ask { id, ask }).await.ok()?;
                rx.await.ok()
            };
            match tokio::time::timeout(timeout, talk).await {
                Ok(Some(a)) => break Ok(a),
                // The node has reconnected or is about to, because it or this manager has moved.
                Ok(None) => tokio::time::sleep(ANEW).await,
                Err(_) => break Err(AskError::Timeout(node)),
            }
        }
    }

    /// Waits for a node's stream. After a leader change, all nodes reconnect quickly.
    async fn session(&self, node: NodeId) -> Option<mpsc::Sender<ToNode>> {
        let mut changed = self.changed.subscribe();
        loop {
            let to = self.lock().sessions.get(&node).map(|s| s.to.clone());
            if to.is_some() {
                return to;
            }
            changed.changed().await.ok()?;
        }
    }

    /// Registers a node's stream and ends its previous one.
    pub(crate) fn open(
        &self,
        node: NodeId,
        version: String,
        from: Option<SocketAddr>,
    ) -> (u64, mpsc::Receiver<ToNode>, Arc<Notify>) {
        let (to, rx) = mpsc::channel(MAX_WAITING);
        let held = Arc::new(Notify::new());
        let mut s = self.lock();
        s.count += 1;
        let number = s.count;
        let open = OpenStream {
            number,
            to,
            held: held.clone(),
        };
        if s.sessions.insert(node, open).is_some() {
            // Queries on the old stream will get no answer.
            s.asked.retain(|_, (of, _)| *of != node);
        }
        let new = || ReceivedReport {
            report: NodeReport::default(),
            at: Instant::now(),
            version: String::new(),
            connected: true,
            from,
        };
        let entry = Arc::make_mut(s.nodes.entry(node).or_insert_with(|| new().into()));
        entry.connected = true;
        entry.version = version;
        entry.from = from;
        drop(s);
        self.bump();
        (number, rx, held)
    }

    /// A node's stream has ended.
    pub(crate) fn close(&self, node: NodeId, number: u64) {
        let mut s = self.lock();
        if s.sessions.get(&node).is_some_and(|s| s.number == number) {
            s.sessions.remove(&node);
            s.asked.retain(|_, (of, _)| *of != node);
            if let Some(n) = s.nodes.get_mut(&node) {
                Arc::make_mut(n).connected = false;
            }
        }
        drop(s);
        self.bump();
    }

    pub(crate) fn report(&self, node: NodeId, mut report: NodeReport) {
        let now = Instant::now();
        let mut s = self.lock();
        let DispatcherState {
            nodes,
            held,
            sessions,
            filter,
            ..
        } = &mut *s;
        let Some(entry) = nodes.get_mut(&node).map(Arc::make_mut) else {
            return;
        };
        for owner in held.report(node, &report.held) {
            if let Some(s) = sessions.get(&owner) {
                s.held.notify_one();
            }
        }
        for (id, next) in &mut report.tasks {
            // Ignore impossible state changes. After a final state, the report is of a new task whose start was missed.
            if let Some(before) = entry.report.tasks.get(id)
                && (!next.state.is_told_by_nodes() || (!before.state.is_end() && !follows(before, next)))
            {
                next.clone_from(before);
            }
        }
        entry.report = filter.admit(node, report);
        entry.at = now;
        drop(s);
        self.bump();
    }

    pub(crate) fn answered(&self, node: NodeId, id: u64, answer: NodeAnswer) {
        let mut s = self.lock();
        // Another node's answer to this question does not count.
        if s.asked.get(&id).is_some_and(|(of, _)| *of == node)
            && let Some((_, tx)) = s.asked.remove(&id)
        {
            let _ = tx.send(answer);
        }
    }

    /// The version of a node's rows that all living nodes hold, and the newest that any holds.
    pub(crate) fn held(&self, owner: NodeId, intent: &Intent) -> (Option<u64>, u64) {
        let living = intent.nodes.keys().copied();
        // Collected first, so that the backend is not called under the dispatcher's lock.
        let living = Vec::from_iter(living.filter(|n| self.port.health(*n) == NodeHealth::Ready));
        let held = &self.lock().held;
        (held.by_all(owner, living.into_iter()), held.newest(owner))
    }

    /// Forgets nodes that the intent no longer has.
    pub(crate) fn retain(&self, intent: &Intent) {
        retain(&self.state, &self.changed, intent);
    }

    /// Encodes the increment from `from` to a round once for all streams, and keeps it for nodes that reconnect.
    fn step(&self, from: &Intent, round: &IntentBroadcast) -> std::io::Result<Arc<[u8]>> {
        let frame = round.frame(from)?;
        self.lock().recent.push(from.revision, &round.intent, &frame);
        Ok(frame)
    }

    /// The increments since `revision`, and the resulting intent. Returns `None` if the history is too short.
    pub(crate) fn missed(&self, revision: u64) -> Option<DeltaPath> {
        self.lock().recent.since(revision)
    }

    fn bump(&self) {
        bump(&self.changed);
    }
}

/// Removes a query from the open ones, also if its caller has stopped waiting.
struct ForgetQuery<'a> {
    dispatcher: &'a Dispatcher,
    id: u64,
}

impl Drop for ForgetQuery<'_> {
    fn drop(&mut self) {
        self.dispatcher.lock().asked.remove(&self.id);
    }
}

impl LocalDispatcher for Dispatcher {
    /// Opens an in-process stream for the manager's own `DispatcherClient`.
    fn open(&self, node: NodeId, revision: u64, version: String) -> DuplexStream {
        let (ours, theirs) = tokio::io::duplex(256 << 10);
        let dispatcher = self.clone();
        tokio::spawn(async move {
            if let Err(e) = session::serve(&dispatcher, ours, node, None, None, revision, version).await {
                tracing::debug!(%node, error = %e, "local stream ended");
            }
        });
        theirs
    }

    fn certify(&self, csr: Csr, node: NodeId, role: Role) -> BoxFuture<'_, Result<Issued, ApiError>> {
        self.port.certify(csr, node, role)
    }
}

fn lock(state: &Mutex<DispatcherState>) -> MutexGuard<'_, DispatcherState> {
    // A panic under the lock would leave the maps consistent.
    state.lock().ignore_poison()
}

fn bump(changed: &watch::Sender<u64>) {
    changed.send_modify(|n| *n += 1);
}

fn retain(state: &Mutex<DispatcherState>, changed: &watch::Sender<u64>, intent: &Intent) {
    let mut s = lock(state);
    let gone = Vec::from_iter(s.nodes.extract_if(.., |id, _| !intent.nodes.contains_key(id)));
    for (node, _) in &gone {
        s.held.report(*node, &BTreeMap::new());
    }
    let admitted = s.filter.follow(intent);
    let differs = !gone.is_empty() || !admitted.is_empty();
    for (node, report) in admitted {
        if let Some(entry) = s.nodes.get_mut(&node) {
            Arc::make_mut(entry).report = report;
        }
    }
    drop(s);
    if differs {
        bump(changed);
    }
}
