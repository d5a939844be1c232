//! Raft transport over mutual TLS on the managers' port.
//!
//! Each manager opens one stream to every other and sends its messages only there. Just pongs and snapshot
//! acknowledgements come back on it. Sending never blocks: a full or stale queue drops messages and notifies Raft,
//! which resends.
//!
//! Snapshots travel in small pieces between other messages, so that heartbeats get through. Pings measure round trips
//! and fetch the peer's log position. Every message checks the peer's role against the log.

mod accept;
pub mod fuzz;
mod link;
mod queue;
#[cfg(test)]
mod tests;
pub(crate) mod thread;
mod wire;
mod writer;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use model::{
    ids::NodeId,
    intent::{Intent, Role},
};
use netd_identity::{IdentityError, PeerId, Tls, admit_manager};
use netd_raft::peer::Message;
use netd_support::sync::watch;
use netd_util::IgnorePoison;
use queue::Queue;
use tokio::{sync::Notify, task::JoinHandle};
use writer::StreamWriter;

/// A manager's log position, as carried in a pong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogPosition {
    pub term: u64,
    /// Last entry.
    pub last_index: u64,
    /// Last entry applied.
    pub applied: u64,
}

/// The transport's interface to the Raft thread. No method may block.
pub trait Inbox: Send + Sync + 'static {
    /// Delivers a message. Returns `false` if it was dropped for lack of room.
    fn message(&self, message: Message) -> bool;
    /// Messages to a manager were dropped.
    fn unreachable(&self, raft: u64);
    /// Reports whether a snapshot arrived.
    fn snapshot_sent(&self, raft: u64, arrived: bool);
    /// Reports the smoothed round-trip time.
    fn round_trip(&self, raft: u64, time: Duration);
    /// This manager's log position.
    fn standing(&self) -> LogPosition;
}

/// The status of the link to another manager.
#[derive(Debug, Clone, Default)]
pub struct PeerView {
    /// Whether the manager answers pings.
    pub reached: bool,
    /// The smoothed round-trip time.
    pub round_trip: Option<Duration>,
    /// Its log position in the last pong.
    pub standing: Option<LogPosition>,
    /// Why there is no stream to it.
    pub problem: Option<String>,
}

pub struct RaftTransportConfig {
    /// This manager's id in Raft.
    pub raft: u64,
    pub tls: Arc<Tls>,
    /// Determines which nodes are managers.
    pub intent: watch::Receiver<Arc<Intent>>,
    /// The log's thread.
    pub inbox: Arc<dyn Inbox>,
}

/// The sending state for one peer.
struct OtherManager {
    raft: u64,
    node: NodeId,
    addr: SocketAddr,
    queue: Mutex<Queue>,
    /// Lock order: this before the queue.
    out: Mutex<StreamWriter>,
    /// Wakes the link task.
    wake: Notify,
    view: Mutex<PeerView>,
}

impl OtherManager {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        // A panic under the lock would leave the queue consistent.
        self.queue.lock().ignore_poison()
    }

    fn out(&self) -> MutexGuard<'_, StreamWriter> {
        self.out.lock().ignore_poison()
    }

    /// Queues a message, and writes it at once if that does not block.
    fn send(&self, message: Message) -> Option<queue::Dropped> {
        let now = Instant::now();
        let snapshot = message.snapshot.is_some();
        let dropped = self.queue().push(message, now);
        // If another thread holds the writer, the wake-up makes it check the queue again.
        let sent = !snapshot
            && self
                .out
                .try_lock()
                .is_ok_and(|mut out| out.send_now(&mut self.queue(), now));
        if !sent {
            self.wake.notify_one();
        }
        dropped
    }

    fn view(&self) -> MutexGuard<'_, PeerView> {
        self.view.lock().ignore_poison()
    }
}

/// The other managers by id in Raft, each with the task that keeps its stream open.
type PeerTable = BTreeMap<u64, (Arc<OtherManager>, JoinHandle<()>)>;

struct TransportShared {
    raft: u64,
    tls: Arc<Tls>,
    intent: watch::Receiver<Arc<Intent>>,
    inbox: Arc<dyn Inbox>,
    peers: Mutex<PeerTable>,
    /// Changes when a manager becomes reachable or unreachable.
    changed: watch::Sender<u64>,
    /// The address of a manager from a later epoch: the cluster was recovered without this one.
    superseded: watch::Sender<Option<SocketAddr>>,
    accepted: Mutex<accept::AcceptedStreams>,
}

/// A shared handle to the streams to all other managers. They end on `stop` or with the last clone.
#[derive(Clone)]
pub struct RaftTransport(Arc<Inner>);

struct Inner {
    shared: Arc<TransportShared>,
    follow: JoinHandle<()>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.follow.abort();
        self.shared.end_all();
    }
}

impl RaftTransport {
    /// Opens streams to the managers in the intent, and follows its changes.
    pub fn start(config: RaftTransportConfig) -> RaftTransport {
        let shared = Arc::new(TransportShared {
            raft: config.raft,
            tls: config.tls,
            intent: config.intent,
            inbox: config.inbox,
            peers: Mutex::default(),
            changed: watch::Sender::new(0),
            superseded: watch::Sender::new(None),
            accepted: Mutex::default(),
        });

        shared.sync_links();
        let follow = thread::handle().spawn(netd_support::sync::boxed({
            let shared = shared.clone();
            let mut intent = shared.intent.clone();
            async move {
                while intent.changed().await.is_ok() {
                    shared.sync_links();
                }
            }
        }));
        RaftTransport(Arc::new(Inner { shared, follow }))
    }

    /// Never blocks. Drops the message if the recipient is unknown or its queue is full.
    pub fn send(&self, message: Message) {
        let to = message.to;
        let snapshot = message.snapshot.is_some();
        let peer = self.0.shared.table().get(&to).map(|(peer, _)| peer.clone());
        let dropped = match peer {
            Some(peer) => peer.send(message),
            None => Some(queue::Dropped { snapshot }),
        };
        if let Some(dropped) = dropped {
            self.0.shared.report_dropped(to, dropped);
        }
    }

    /// Link status by Raft id.
    pub fn views(&self) -> BTreeMap<u64, PeerView> {
        let peers = self.0.shared.table();
        peers
            .iter()
            .map(|(raft, (peer, _))| (*raft, peer.view().clone()))
            .collect()
    }

    /// Increments when a manager becomes reachable or unreachable.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.shared.changed.subscribe()
    }

    /// Yields the address of a manager from a later epoch, if the cluster was recovered without this one.
    pub fn superseded(&self) -> watch::Receiver<Option<SocketAddr>> {
        self.0.shared.superseded.subscribe()
    }

    /// Reconnects after this node's address changed, instead of waiting for the old streams to time out.
    pub fn reconnect(&self) {
        for (_, (_, task)) in std::mem::take(&mut *self.0.shared.table()) {
            task.abort();
        }
        self.0.shared.sync_links();
    }

    /// Ends all streams.
    pub fn stop(&self) {
        self.0.follow.abort();
        self.0.shared.end_all();
    }
}

impl TransportShared {
    fn table(&self) -> MutexGuard<'_, PeerTable> {
        self.peers.lock().ignore_poison()
    }

    /// Begins and ends links, so that there is one to every other manager of the intent.
    fn sync_links(self: &Arc<Self>) {
        let intent = self.intent.borrow().clone();
        let wanted = intent.nodes.iter().filter_map(|(node, n)| {
            let raft = n.raft.filter(|r| n.role == Role::Manager && *r != self.raft)?;
            Some((raft, (*node, n.rpc.as_ref()?.parse().ok()?)))
        });
        let wanted: BTreeMap<u64, (NodeId, SocketAddr)> = wanted.collect();

        let mut peers = self.table();
        peers.retain(|raft, (peer, task)| {
            let stays = wanted.get(raft) == Some(&(peer.node, peer.addr));
            if !stays {
                task.abort();
                // Report a queued snapshot as failed, or Raft would send this manager nothing for minutes. The link
                // reports one that it has already taken.
                if peer.queue().snapshot.take().is_some() {
                    self.inbox.snapshot_sent(*raft, false);
                }
            }
            stays
        });

        for (raft, (node, addr)) in wanted {
            peers.entry(raft).or_insert_with(|| {
                let peer = Arc::new(OtherManager {
                    raft,
                    node,
                    addr,
                    queue: Mutex::default(),
                    out: Mutex::default(),
                    wake: Notify::new(),
                    view: Mutex::default(),
                });
                let task = thread::handle().spawn(netd_support::sync::boxed(link::run(self.clone(), peer.clone())));
                (peer, task)
            });
        }
    }

    fn end_all(&self) {
        for (_, (_, task)) in std::mem::take(&mut *self.table()) {
            task.abort();
        }
        self.accepted.lock().ignore_poison().clear();
    }

    /// Tells Raft that messages to the manager `raft` were dropped.
    fn report_dropped(&self, raft: u64, dropped: queue::Dropped) {
        self.inbox.unreachable(raft);
        if dropped.snapshot {
            self.inbox.snapshot_sent(raft, false);
        }
    }

    /// Fails unless the current intent lists the peer of a stream as the manager with this id in Raft.
    fn require_manager(&self, peer: &PeerId, raft: u64) -> Result<(), IdentityError> {
        let intent = self.intent.borrow();
        admit_manager(&intent, peer)?;
        if intent.nodes.get(&peer.node).and_then(|n| n.raft) != Some(raft) {
            return Err(IdentityError::NotOurs("the log gives it another id in Raft"));
        }
        Ok(())
    }
}
