//! The manager role: the I/O around the replicated state machine, and the control loops of the Raft leader.
//!
//! A [`Manager`] works with three kinds of data. The *intent* is the desired state, replicated in the Raft log. The
//! *facts* are what gossip says about the nodes and their endpoints. A *report* is the status that a node sends to the
//! leader. A *slot* is one replica of a service, and a *task* is one run of it.
//!
//! | modules | purpose |
//! |---|---|
//! | [`store`], [`raft_transport`] | run Raft on a thread, a disk and the network |
//! | `dispatcher` | serves the nodes' streams, and keeps their reports |
//! | `proposals`, `change`, `request_id`, `read_index`, [`leader_client`] | writes that apply once, and consistent reads |
//! | `node_queries`, `port_check`, `address_check`, `task_check` | ask the nodes, mostly before a change is accepted |
//! | `node_monitor`, `rollouts`, `raft_members`, `key_rotation` | the control loops |
//! | `cluster_tasks`, `task_pages`, `task_trouble`, `log_gathering` | views of tasks for the API |
//! | `bootstrap`, [`backup`], `survivors` | create and restore a cluster |
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

pub mod absent_nodes;
mod address_check;
mod addresses;
pub mod backup;
mod bootstrap;
mod bypassed_rules;
mod change;
mod cluster_tasks;
mod dispatcher;
mod dispatcher_backend;
mod encryption;
mod engines;
pub mod guarded_rollback;
pub mod held_slots_file;
mod image_gate;
mod intent_notices;
mod jobs;
mod key_rotation;
pub mod leader_client;
mod leadership;
mod log_gathering;
mod new_ports;
mod node_monitor;
mod node_queries;
mod outages;
mod outside_peers;
mod own_node;
mod paused_quarantines;
mod placement_log;
mod port_check;
mod proposals;
mod raft_members;
pub mod raft_transport;
mod read_index;
mod removed_networks;
mod request_id;
mod rollouts;
pub mod store;
mod stranded;
mod survivors;
mod task_check;
mod task_pages;
mod task_trouble;
mod text_quota;
mod wall_clock;
mod worker_access;

use std::sync::{Arc, Mutex, MutexGuard, OnceLock, Weak};

use cluster_tasks::ClusterTasks;
use dispatcher::Dispatcher;
use key_rotation::{LogClock, SecretsCache};
use leader_client::LeaderClient;
use model::{Intent, problem::Cause};
use netd_identity::Tls;
use netd_liveness::watchdog::{watch_controller, watch_task};
use netd_raft::membership::Members;
use netd_rpc::{IntentWatch, NodeAddresses};
use netd_support::{problems::Reporter, sync::watch};
use netd_util::IgnorePoison;
use raft_transport::RaftTransportConfig;
use store::Store;
use tokio::{net::TcpListener, task::JoinSet};

pub use bootstrap::{FirstCommand, prepare_cluster};
pub use change::{Changed, Condition};
pub use dispatcher::{Leader, ReceivedReport};
pub use image_gate::{ImageGate, ImageGates};
pub use node_queries::HostSubnets;
pub use own_node::{OwnNode, QueryHandler};
pub use raft_transport::RaftTransport;
pub use request_id::{RequestId, request_number};
pub use rollouts::{InventoriedRuns, SlotRun};
pub use task_check::{ResolvedImage, without_binds};
pub use task_trouble::TaskTrouble;

/// A running manager. Starts on promotion and stops completely on demotion.
pub struct Manager {
    /// The node that this manager runs on.
    pub node: Arc<OwnNode>,
    pub store: Store,
    /// Nodes' streams.
    pub dispatcher: Dispatcher,
    /// The other managers.
    pub peers: RaftTransport,
    /// Requests to the leader.
    pub leader_client: LeaderClient,
    pub image_gates: watch::Sender<ImageGates>,
    /// The tasks whose volumes the log has recorded, by service. An image may declare some that only its node knows.
    pub inventoried: Mutex<InventoriedRuns>,
    /// The newest intent known on this node, which the node's other subsystems read.
    known: IntentWatch,
    pub(crate) clock: LogClock,
    wall_clock: Mutex<Option<wall_clock::ClockReading>>,
    tls: Arc<Tls>,
    /// The leader's in-memory list of the cluster's current and past tasks.
    board: Mutex<ClusterTasks>,
    stuck: rollouts::StuckServices,
    /// Reports the steps of the node monitor that have failed on their last attempt.
    failed_steps: Reporter,
    guard_tracker: absent_nodes::GuardTracker,
    addresses: watch::Receiver<NodeAddresses>,
    leader: watch::Sender<Leader>,
    secrets: SecretsCache,
    members: Mutex<Members>,
    /// Serialises demotions, so that each checks the quorum that the one before it has left.
    demotion_lock: tokio::sync::Mutex<()>,
    /// Serialises the commands that compete for scarce addresses.
    address_lock: tokio::sync::Mutex<()>,
    text_quota: text_quota::TextQuota,
    open_requests: request_id::OpenRequests,
    /// The background tasks, which [`Manager::stop`] aborts.
    running: Mutex<JoinSet<()>>,
}

/// What [`Manager::start`] needs from the daemon.
pub struct ManagerParts {
    pub store: Store,
    /// The manager installs its Raft transport here.
    pub transport: Arc<OnceLock<RaftTransport>>,
    /// The managers' port.
    pub listener: TcpListener,
    /// Where others reach this node.
    pub addresses: watch::Receiver<NodeAddresses>,
    pub tls: Arc<Tls>,
    /// The newest intent known on this node.
    pub known: IntentWatch,
    /// The intent, with manager addresses updated from gossip.
    pub reachable_intent: watch::Receiver<Arc<Intent>>,
}

impl Manager {
    /// Connects to the other managers, and spawns the server and the control loops.
    pub fn start(parts: ManagerParts, node: Arc<OwnNode>) -> Arc<Manager> {
        let ManagerParts {
            store,
            transport,
            listener,
            addresses,
            tls,
            known,
            reachable_intent,
        } = parts;

        let peers = RaftTransport::start(RaftTransportConfig {
            raft: store.status().id,
            tls: tls.clone(),
            intent: reachable_intent.clone(),
            inbox: Arc::new(store.clone()),
        });
        let _ = transport.set(peers.clone());

        let manager = Arc::new_cyclic(|me: &Weak<Manager>| Manager {
            dispatcher: Dispatcher::new(Arc::new(dispatcher_backend::ManagerBackend::new(
                me.clone(),
                node.clone(),
                known.clone(),
            ))),
            leader_client: LeaderClient::new(tls.clone(), reachable_intent.clone()),
            peers,
            known: known.clone(),
            clock: LogClock::new(&store),
            tls: tls.clone(),
            board: Mutex::default(),
            image_gates: watch::Sender::default(),
            inventoried: Mutex::default(),
            wall_clock: Mutex::default(),
            stuck: rollouts::StuckServices::default(),
            failed_steps: Reporter::new(Cause::Managers),
            guard_tracker: absent_nodes::GuardTracker::load(&node.state_dir),
            addresses,
            leader: watch::Sender::new(Leader::Nobody),
            secrets: SecretsCache::default(),
            members: Mutex::default(),
            demotion_lock: tokio::sync::Mutex::default(),
            address_lock: tokio::sync::Mutex::default(),
            text_quota: text_quota::TextQuota::default(),
            open_requests: request_id::OpenRequests::default(),
            running: Mutex::default(),
            node: node.clone(),
            store,
        });
        manager.update_leader(&reachable_intent.borrow().clone());

        manager
            .dispatcher
            .restore_held_slots(held_slots_file::load(&node.state_dir));
        manager.spawn_tasks(listener, reachable_intent);
        manager
    }

    /// Spawns the server and the control loops. They hold the manager only weakly, since it owns them.
    fn spawn_tasks(self: &Arc<Self>, listener: TcpListener, reachable_intent: watch::Receiver<Arc<Intent>>) {
        let weak = Arc::downgrade(self);
        let dispatcher = self.dispatcher.clone();
        let known = self.known.clone();
        let tls = self.tls.clone();

        let mut running = self.running();
        running.spawn(netd_support::sync::boxed(held_slots_file::save_on_change(
            self.node.state_dir.clone(),
            dispatcher.clone(),
            known.watch(),
        )));
        running.spawn(netd_support::sync::boxed(absent_nodes::run(weak.clone())));

        running.spawn(netd_support::sync::boxed(watch_task(
            "the managers' port",
            async move { dispatcher.serve(listener, tls).await },
        )));
        running.spawn(netd_support::sync::boxed(watch_task(
            "the tracking of the leader",
            leadership::follow(weak.clone(), reachable_intent),
        )));

        running.spawn(netd_support::sync::boxed(watch_controller(
            "the node monitor",
            node_monitor::run(weak.clone()),
        )));
        running.spawn(netd_support::sync::boxed(watch_controller(
            "the rollouts",
            rollouts::run(weak.clone()),
        )));
        running.spawn(netd_support::sync::boxed(watch_controller(
            "Raft's membership",
            raft_members::run(weak.clone(), known.clone()),
        )));
        running.spawn(netd_support::sync::boxed(watch_controller(
            "the rotation of keys",
            key_rotation::run(weak),
        )));

        running.spawn(netd_support::sync::boxed(watch_task(
            "the notices of the intent",
            intent_notices::run(self.store.intent(), known),
        )));
    }

    fn running(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.running.lock().ignore_poison()
    }

    /// Closes the port, the streams and the log.
    pub async fn stop(&self) {
        let mut running = std::mem::take(&mut *self.running());
        running.shutdown().await;
        // An open request may hold this manager for longer.
        self.failed_steps.clear();
        self.peers.stop();
        self.store.shutdown().await;
        self.leader.send_replace(Leader::Nobody);
    }

    /// Id in Raft.
    pub fn own_raft_id(&self) -> u64 {
        self.store.status().id
    }

    /// Address that new nodes join at.
    pub fn join_address(&self) -> String {
        self.addresses.borrow().rpc.to_string()
    }
}
