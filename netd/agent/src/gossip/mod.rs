//! Gossip: which nodes are alive, and every node's rows.
//!
//! A *row* is a signed record that one node publishes, about itself or one of its endpoints. The *facts* are all
//! rows with each node's health, as this node knows them. The *intent*, the cluster state that the managers
//! replicate, says which nodes are members.
//!
//! Encrypted datagrams of at most 1,400 bytes carry the failure detector SWIM, and changed rows. TCP with mutual
//! TLS, on the same port, makes up for lost datagrams. Every second or two, a node compares members and rows with
//! another one (anti-entropy). A death that SWIM reports counts only after a direct ping has confirmed it.
//!
//! - [`netd_gossip::node`] decides, and `driver` performs its actions.
//! - `tcp` carries comparisons and pings, on connections from `conn_pool`.
//! - `disk` saves the last view, so that a restarted daemon withdraws nothing.
//! - `tunnel` reaches nodes behind NAT.
//! - `judging` and `probes` gather the evidence for [`netd_gossip::verdict`].

mod conn_pool;
mod disk;
mod driver;
pub mod fuzz;
mod judging;
mod probes;
mod streams;
mod tcp;
#[cfg(test)]
mod tests;
mod tunnel;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::{ArcSwap, ArcSwapOption};
use cluster::endpoint_names::NameCheck;
use disk::GossipDisk;
use model::{
    api::NodeHealth,
    ids::NodeId,
    intent::Intent,
    problem::{Cause, Problem},
    row::{RowBody, RowKey},
};
use netd_gossip::{
    facts::Facts,
    nat,
    node::{GossipAction, GossipEvent, GossipLimits, GossipNode, GossipOptions, GossipStats},
    rows::{RowError, RowSigner},
    seal::{GossipKey, Keyring, SealError},
    verdict::Judge,
};
use netd_identity::{IdentityError, LockedNode, NodeKey, Tls, random};
use netd_support::{problems::Reporter, sync::watch};
use netd_util::IgnorePoison;
use tokio::{
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{Notify, mpsc},
    task::JoinHandle,
};
use tokio_rustls::client::TlsStream;

use crate::long_work;

pub(crate) use judging::Arrivals;
pub(crate) use probes::TunnelEnd;
pub use probes::{Probe, ProbeMessage, Reply};
pub use streams::IncomingStream;

/// How long leaving may take.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct GossipConfig {
    pub me: NodeId,
    pub cluster: String,
    /// Address to listen on, UDP and TCP. Port 0: any free one.
    pub listen: SocketAddr,
    /// Address that others reach this node at; port 0: the one listened on.
    pub advertise: SocketAddr,
    /// The first key encrypts.
    pub keys: Vec<GossipKey>,
    /// Signs this node's rows.
    pub signer: RowSigner,
    pub tls: Arc<Tls>,
    /// The last view is saved in its `gossip` subdirectory.
    pub state_dir: PathBuf,
    /// The namespace of WireGuard.
    pub tunnel: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    #[error("gossip cannot listen on {addr}: {source}; hint: set another cluster.gossip_port in netd's configuration")]
    Listen { addr: SocketAddr, source: std::io::Error },
    /// The state directory cannot be used.
    #[error("cannot use gossip's state {path}: {source}; hint: check node.state_dir in netd's configuration")]
    Disk { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Keys(#[from] SealError),
    #[error(transparent)]
    Random(#[from] IdentityError),
}

fn listen_error(addr: SocketAddr) -> impl FnOnce(std::io::Error) -> GossipError {
    move |source| GossipError::Listen { addr, source }
}

type Connections = conn_pool::ConnPool<TlsStream<TcpStream>>;

/// The state that the handles and the background tasks share.
struct GossipShared {
    me: NodeId,
    core: Mutex<GossipNode>,
    /// The number of comparisons that hold `core` for a large batch of rows, or are about to.
    long_steps: AtomicUsize,
    tunnel: ArcSwapOption<tunnel::TunnelSockets>,
    tunnel_failure: Reporter,
    /// Empty after a stop, which frees the port.
    udp: ArcSwapOption<UdpSocket>,
    probes: probes::Probes,
    disk: GossipDisk,
    pool: Mutex<Connections>,
    streams: ArcSwapOption<mpsc::Sender<IncomingStream>>,
    keys: ArcSwap<Keyring>,
    tls: Arc<Tls>,
    intent: watch::Receiver<Arc<Intent>>,
    facts: watch::Sender<Arc<Facts>>,
    /// Makes the driver tick at once.
    wake: Notify,
    /// Whether this node's departure has been sent to its peers.
    left: watch::Sender<bool>,
    cluster: String,
    listen: SocketAddr,
    started: Instant,
}

impl GossipShared {
    /// Locks the core. If the wait may be long, the runtime first moves its other tasks off this thread.
    fn lock(&self) -> MutexGuard<'_, GossipNode> {
        // A panic under the lock would leave the tables consistent.
        let may_wait_long = self.long_steps.load(Ordering::Relaxed) > 0;
        long_work::run(may_wait_long, || self.core.lock().ignore_poison())
    }

    /// Adapts an address to the UDP socket. A dual-stack one needs IPv4 in mapped form (RFC 4291 2.5.5.2).
    fn destination(&self, to: SocketAddr) -> SocketAddr {
        match (self.listen, to) {
            (SocketAddr::V6(_), SocketAddr::V4(v4)) => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), to.port()),
            _ => to,
        }
    }

    fn now(&self) -> Duration {
        self.started.elapsed()
    }
}

struct Tasks(Mutex<Vec<JoinHandle<()>>>);

impl Tasks {
    fn abort_all(&self) -> Vec<JoinHandle<()>> {
        let tasks = std::mem::take(&mut *self.0.lock().ignore_poison());
        for task in &tasks {
            task.abort();
        }
        tasks
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.abort_all();
    }
}

/// Reads the last facts from disk, for a node that cannot gossip now.
pub fn last_facts(
    state_dir: &std::path::Path,
    node: &LockedNode,
    intent: Arc<Intent>,
) -> Result<Arc<Facts>, GossipError> {
    let (_, reservation, saved_view) = GossipDisk::open(state_dir)?;
    let options = GossipOptions {
        me: node.node,
        addr: SocketAddr::from(([0, 0, 0, 0], 0)),
        // Nothing is sent, so nothing is signed: any key will do.
        signer: NodeKey::generate()?.signer(&node.cluster)?,
        seed: 0,
        limits: GossipLimits::default(),
        names: Box::new(NameCheck::default()),
    };
    let mut core = GossipNode::new(Duration::ZERO, options, reservation, saved_view, intent);
    let _ = core.handle(Duration::ZERO, GossipEvent::PublishNow);
    Ok(core.facts().clone())
}

/// A cloneable handle. Gossip stops when the last clone is dropped.
#[derive(Clone)]
pub struct Gossip {
    shared: Arc<GossipShared>,
    tasks: Arc<Tasks>,
}

impl std::fmt::Debug for Gossip {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Gossip").finish_non_exhaustive()
    }
}

impl Gossip {
    /// Opens the port and begins with the view kept on disk.
    pub async fn start(config: GossipConfig, intent: watch::Receiver<Arc<Intent>>) -> Result<Gossip, GossipError> {
        let keys = Keyring::new(config.cluster.clone(), &config.keys)?;
        let tcp = TcpListener::bind(config.listen)
            .await
            .map_err(listen_error(config.listen))?;
        let listen = tcp.local_addr().map_err(listen_error(config.listen))?;
        let udp = Arc::new(UdpSocket::bind(listen).await.map_err(listen_error(listen))?);
        let mut addr = config.advertise;
        if addr.port() == 0 {
            addr.set_port(listen.port());
        }

        let (disk, reservation, saved_view) = GossipDisk::open(&config.state_dir)?;
        let options = GossipOptions {
            me: config.me,
            addr,
            signer: config.signer,
            seed: u64::from_be_bytes(random()?),
            limits: GossipLimits::default(),
            names: Box::new(NameCheck::default()),
        };
        let dead = saved_view
            .health
            .iter()
            .filter(|(_, health)| **health == NodeHealth::Down);
        let judge = Judge::new(config.me, dead.map(|(id, _)| *id));
        let findings = judge.findings().clone();
        let first_intent = intent.borrow().clone();
        let core = GossipNode::new(Duration::ZERO, options, reservation, saved_view, first_intent);

        let shared = Arc::new(GossipShared {
            me: config.me,
            core: Mutex::new(core),
            long_steps: AtomicUsize::new(0),
            tunnel: ArcSwapOption::empty(),
            tunnel_failure: Reporter::new(Cause::Kernel),
            udp: ArcSwapOption::new(Some(udp.clone())),
            probes: probes::Probes::new(&config.cluster, config.me, judge),
            disk,
            pool: Mutex::default(),
            streams: ArcSwapOption::empty(),
            keys: ArcSwap::from_pointee(keys),
            tls: config.tls,
            intent,
            facts: watch::Sender::default(),
            wake: Notify::new(),
            left: watch::Sender::new(false),
            cluster: config.cluster,
            listen,
            started: Instant::now(),
        });

        shared.handle(GossipEvent::Judged(&findings));
        shared.handle(GossipEvent::PublishNow);
        // Open the tunnel's sockets before returning, because the caller contacts its peers next.
        shared.open_tunnel(&config.tunnel);

        let serving = shared.clone();
        let tasks = vec![
            netd_support::sync::spawn(driver::run(shared.clone(), udp)),
            netd_support::sync::spawn(async move { tcp::serve(&serving, &tcp).await }),
            netd_support::sync::spawn(tunnel::run(shared.clone(), config.tunnel)),
        ];
        Ok(Gossip {
            shared,
            tasks: Arc::new(Tasks(Mutex::new(tasks))),
        })
    }

    /// The address listened on.
    pub fn listen(&self) -> SocketAddr {
        self.shared.listen
    }

    /// Sets one of this node's rows and returns its version, which stays the same if the row does. Fails if the row is
    /// malformed or too long.
    pub fn put(&self, key: RowKey, body: RowBody) -> Result<u64, RowError> {
        let mut core = self.shared.lock();
        let (version, actions) = core.put(self.shared.now(), key, body)?;
        self.shared.perform_locked(&core, actions);
        drop(core);
        self.shared.wake.notify_one();
        Ok(version)
    }

    /// Removes one of this node's rows. Returns the version of its tombstone, or 0 if there was no row.
    pub fn remove(&self, key: RowKey) -> u64 {
        // A tombstone is never too long.
        self.put(key, RowBody::Tombstone).unwrap_or(0)
    }

    /// Keys of this node's rows, including those from before a restart. The caller removes stale ones.
    pub fn own_keys(&self) -> Vec<RowKey> {
        self.shared.lock().own_keys()
    }

    pub fn facts(&self) -> watch::Receiver<Arc<Facts>> {
        self.shared.facts.subscribe()
    }

    /// Makes the facts include all rows so far, without waiting for a tick.
    pub(crate) fn flush_facts(&self) {
        self.shared.handle(GossipEvent::PublishNow);
    }

    /// Uses new gossip keys from now on.
    pub fn set_keys(&self, keys: &[GossipKey]) -> Result<(), GossipError> {
        let keyring = Keyring::new(self.shared.cluster.clone(), keys)?;
        self.shared.keys.store(Arc::new(keyring));
        Ok(())
    }

    /// Contacts the seeds, and keeps retrying them while no peer is known. Returns whether one answered now.
    pub async fn join(&self, seeds: &[SocketAddr]) -> bool {
        self.shared.handle(GossipEvent::Seeds(seeds));
        let mut answered = false;

        // A node that entered SWIM before its tunnel is up would suspect every member.
        let is_behind_nat = self.shared.intent.borrow().fields.is_behind_nat(self.shared.me);
        for seed in seeds {
            if *seed == self.shared.listen || (is_behind_nat && nat::tunnel_peer(*seed).is_none()) {
                continue;
            }
            match tcp::sync(&self.shared, *seed, None).await {
                Ok(()) => {
                    answered = true;
                    // The caller reads the facts next.
                    self.shared.handle(GossipEvent::PublishNow);
                }
                Err(e) => tracing::debug!(%seed, error = %e, "cannot reach a gossip seed"),
            }
        }
        answered
    }

    /// The address to give [`Gossip::join`] or [`Gossip::dial_stream`] for a node.
    pub fn dial_address(&self, node: NodeId, advertised: SocketAddr) -> SocketAddr {
        nat::gossip_address(&self.shared.intent.borrow(), self.shared.me, node, advertised)
    }

    /// Records whether each peer answers through WireGuard. See [`GossipEvent::Probed`].
    pub(crate) fn set_probed(&self, verdicts: &BTreeMap<NodeId, bool>) {
        self.shared.handle(GossipEvent::Probed(verdicts));
        self.shared.wake.notify_one();
    }

    pub fn tunnel_problem(&self) -> Option<Problem> {
        self.shared.tunnel_failure.get()
    }

    /// Changes this node's advertised address.
    pub fn set_address(&self, addr: SocketAddr) {
        self.shared.handle(GossipEvent::Moved(addr));
        self.shared.wake.notify_one();
    }

    /// Announces that this node is leaving permanently, and deletes the saved view.
    pub async fn leave(&self) {
        self.shared.handle(GossipEvent::Leave);
        self.shared.wake.notify_one();
        // Best effort: the managers decide membership.
        let mut left = self.shared.left.subscribe();
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, left.wait_for(|has_left| *has_left)).await;
    }

    /// Saves the view now, without waiting for the periodic save.
    pub async fn flush(&self) -> Result<(), GossipError> {
        for action in self.shared.handle(GossipEvent::SaveNow) {
            if let GossipAction::SaveView(view) = action {
                self.shared.disk.save_view(view);
            }
        }
        self.shared.disk.settle().await
    }

    /// Saves the view and closes the port, for all handles. Peers see a dead daemon and leave the data path unchanged.
    /// To leave permanently, call [`Gossip::leave`] first.
    pub async fn stop(&self) -> Result<(), GossipError> {
        self.shared.announce_stop();
        for task in self.tasks.abort_all() {
            // An aborted task returns an error.
            let _ = task.await;
        }
        self.shared.with_pool(|pool, _| pool.clear());
        self.shared.tunnel.store(None);
        self.shared.tunnel_failure.clear();
        self.shared.udp.store(None);
        self.flush().await
    }

    /// This node, and the members that SWIM does not suspect.
    pub(crate) fn answering(&self) -> BTreeSet<NodeId> {
        self.shared.lock().answering()
    }

    pub fn stats(&self) -> GossipStats {
        self.shared.lock().stats()
    }
}
