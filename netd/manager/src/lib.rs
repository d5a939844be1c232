//! The manager role: creates the cluster, serves nodes' streams and maintains Raft's membership. The leader also moves
//! the slots of dead nodes.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod address_check;
mod addresses;
mod annotation_quota;
pub mod backup;
mod bootstrap;
mod bypassed_rules;
mod change;
mod cluster_tasks;
mod dispatcher;
mod dispatcher_backend;
mod encryption;
mod engines;
mod failed_steps;
pub mod held_slots_file;
mod image_gate;
mod intent_notices;
mod jobs;
mod key_rotation;
pub mod leader_client;
mod leadership;
mod log_gathering;
mod node_monitor;
mod outages;
mod own_node;
mod placement_log;
mod port_check;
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
mod wall_clock;
mod worker_access;

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock, Weak},
    time::{Duration, Instant},
};

use cluster::{
    rows::Facts,
    state::{Applied, Command},
};
use cluster_tasks::ClusterTasks;
use dispatcher::Dispatcher;
use futures_util::future::join_all;
use http_body_util::Full;
use ipnet::IpNet;
use key_rotation::{LastRead, LogClock};
use leader_client::LeaderClient;
use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::{Convergence, MAX_TASKS, NodeHealth, NodeProgress, TaskView},
};
use netd_identity::Tls;
use netd_raft::membership::Members;
use netd_rpc::{
    IntentWatch, NodeAddresses,
    message::{NodeAnswer, NodeQuery},
};
use netd_sync::watch;
use netd_util::IgnorePoison;
use netd_watchdog::{watch_controller, watch_task};
use raft_transport::RaftTransportConfig;
use store::{ProposeError, Store};
use task_trouble::{TaskTrouble, says_something};
use tokio::{net::TcpListener, task::JoinSet};

pub use bootstrap::{FirstCommand, found};
pub use change::{Changed, Condition};
pub use dispatcher::{Leader, ReceivedReport};
pub use image_gate::{ImageGate, ImageGates};
pub use own_node::{OwnNode, QueryHandler};
pub use raft_transport::RaftTransport;
pub use request_id::RequestId;
pub use task_check::{ResolvedImage, without_binds};

/// How long a living node has to answer a question.
const ASK: Duration = Duration::from_secs(3);
/// How often the wait for a node's answer checks whether that node has died.
const DEATH_CHECK: Duration = Duration::from_millis(250);
/// Longest wait for a leader to carry a command out.
const PATIENCE: Duration = Duration::from_secs(10);
/// Retry delay, unless an event prompts a retry.
const AGAIN: Duration = Duration::from_millis(50);
/// Commands about nodes that share a write of the log. A larger batch would delay the handling of a death.
const BATCH: usize = 256;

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
    known: IntentWatch,
    pub(crate) clock: LogClock,
    wall_clock: Mutex<Option<wall_clock::ClockReading>>,
    tls: Arc<Tls>,
    board: Mutex<ClusterTasks>,
    stuck: rollouts::StuckServices,
    failed_steps: failed_steps::FailedSteps,
    held_slots_problem: watch::Sender<Option<String>>,
    addresses: watch::Receiver<NodeAddresses>,
    leader: watch::Sender<Leader>,
    secrets: LastRead,
    members: Mutex<Members>,
    /// Serialises the commands that compete for scarce addresses.
    address_turn: tokio::sync::Mutex<()>,
    annotation_quota: annotation_quota::AnnotationQuota,
    open_requests: request_id::OpenRequests,
    running: Mutex<JoinSet<()>>,
}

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
    pub reach: watch::Receiver<Arc<Intent>>,
}

impl From<ProposeError> for ApiError {
    fn from(e: ProposeError) -> ApiError {
        match e {
            ProposeError::Refused(r) => r.into(),
            other => ApiError::new(Code::Unavailable, other.to_string(), "netctl cluster members"),
        }
    }
}

impl Manager {
    pub fn start(parts: ManagerParts, node: Arc<OwnNode>) -> Arc<Manager> {
        let ManagerParts {
            store,
            transport,
            listener,
            addresses,
            tls,
            known,
            reach,
        } = parts;
        let peers = RaftTransport::start(RaftTransportConfig {
            raft: store.status().id,
            tls: tls.clone(),
            intent: reach.clone(),
            inbox: Arc::new(store.clone()),
        });
        let _ = transport.set(peers.clone());
        let m = Arc::new_cyclic(|me: &Weak<Manager>| Manager {
            dispatcher: Dispatcher::new(Arc::new(dispatcher_backend::ManagerBackend::new(
                me.clone(),
                node.clone(),
                known.clone(),
            ))),
            leader_client: LeaderClient::new(tls.clone(), reach.clone()),
            peers,
            known: known.clone(),
            clock: LogClock::new(&store),
            tls: tls.clone(),
            board: Mutex::default(),
            image_gates: watch::Sender::default(),
            wall_clock: Mutex::default(),
            stuck: rollouts::StuckServices::default(),
            failed_steps: failed_steps::FailedSteps::default(),
            held_slots_problem: watch::Sender::new(None),
            addresses,
            leader: watch::Sender::new(Leader::Nobody),
            secrets: LastRead::default(),
            members: Mutex::default(),
            address_turn: tokio::sync::Mutex::default(),
            annotation_quota: annotation_quota::AnnotationQuota::default(),
            open_requests: request_id::OpenRequests::default(),
            running: Mutex::default(),
            node: node.clone(),
            store,
        });
        m.update_leader(&reach.borrow().clone());
        let weak = Arc::downgrade(&m);
        let dispatcher = m.dispatcher.clone();
        dispatcher.restore_held_slots(held_slots_file::load(&node.state_dir));
        let mut running = m.running();
        running.spawn(held_slots_file::keep(
            node.state_dir.clone(),
            dispatcher.clone(),
            known.watch(),
            m.held_slots_problem.clone(),
        ));
        running.spawn(watch_task("the managers' port", async move {
            dispatcher.serve(listener, tls).await
        }));
        running.spawn(watch_task(
            "the tracking of the leader",
            leadership::follow(weak.clone(), reach),
        ));
        running.spawn(watch_controller("the node monitor", node_monitor::run(weak.clone())));
        running.spawn(watch_controller("the rollouts", rollouts::run(weak.clone())));
        running.spawn(watch_controller(
            "Raft's membership",
            raft_members::keep(weak.clone(), known.clone()),
        ));
        running.spawn(watch_controller("the rotation of keys", key_rotation::keep(weak)));
        running.spawn(watch_task(
            "the notices of the intent",
            intent_notices::run(m.store.intent(), known),
        ));
        drop(running);
        m
    }

    fn running(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.running.lock().ignore_poison()
    }

    /// Closes the port, the streams and the log.
    pub async fn stop(&self) {
        let mut running = std::mem::take(&mut *self.running());
        running.shutdown().await;
        self.peers.stop();
        self.store.shutdown().await;
        self.leader.send_replace(Leader::Nobody);
    }

    /// Why the last write of [`held_slots_file::FILE`] has failed.
    pub fn held_slots_problem(&self) -> Option<String> {
        self.held_slots_problem.borrow().clone()
    }

    /// Id in Raft.
    pub fn raft(&self) -> u64 {
        self.store.status().id
    }

    /// Puts a command into the log, through whatever manager leads, and waits until it is applied here.
    pub async fn propose(&self, command: Command) -> Result<(u64, Applied), ApiError> {
        self.propose_as(request_id::next(), command).await
    }

    /// Proposes the first [`BATCH`] of these independent commands at once. The caller's next round repeats the others.
    async fn propose_some(&self, mut commands: Vec<Command>) -> Result<(), ApiError> {
        commands.truncate(BATCH);
        let outcomes = join_all(commands.into_iter().map(|command| self.propose(command))).await;
        outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))
    }

    /// Like [`Manager::propose`], under this id or a random one.
    async fn propose_as(&self, request: Option<u128>, command: Command) -> Result<(u64, Applied), ApiError> {
        let request = match request {
            Some(id) => id,
            None => u128::from_le_bytes(netd_identity::random()?),
        };
        let until = Instant::now() + PATIENCE;
        let mut leader = self.leader();
        loop {
            let now = leader.borrow_and_update().clone();
            let failed = match now {
                Leader::Other { node, addr } => self.pass_on(node, &addr, request, &command).await,
                // This manager may have just been elected without knowing it yet.
                Leader::Me | Leader::Nobody => self.propose_here(request, command.clone()).await,
            };
            let e = match failed {
                Ok((revision, applied)) => {
                    self.has(revision).await;
                    return Ok((revision, applied));
                }
                Err(e @ (ProposeError::NotLeader { .. } | ProposeError::Unknown(_))) => e,
                Err(e) => return Err(e.into()),
            };
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(self.no_leader(&e.to_string()));
            }
            let _ = tokio::time::timeout(left.min(AGAIN), leader.changed()).await;
        }
    }

    async fn pass_on(
        &self,
        node: NodeId,
        addr: &str,
        request: u128,
        command: &Command,
    ) -> Result<(u64, Applied), ProposeError> {
        let unknown = |e: String| ProposeError::Unknown(e);
        let to = addr.parse().map_err(|_| unknown(format!("{addr} is not an address")))?;
        let body = leader_client::encode_command(request, command).map_err(|e| unknown(e.message))?;
        let http = hyper::Request::post(leader_client::COMMAND_PATH)
            .header(hyper::header::HOST, "netd")
            .body(Full::new(body.into()))
            .map_err(|e| unknown(e.to_string()))?;
        let answer = self
            .leader_client
            .send(node, to, http)
            .await
            .map_err(|e| unknown(e.to_string()))?;
        if answer.status().is_success() {
            return serde_json::from_slice(answer.body()).map_err(|e| unknown(e.to_string()));
        }
        let elsewhere = answer.headers().contains_key(leader_client::NOT_LEADER);
        match serde_json::from_slice::<ApiError>(answer.body()) {
            Ok(e) if !e.retryable && !elsewhere => Err(ProposeError::Refused(e.into())),
            _ => Err(unknown(format!("{node} is no longer the leader"))),
        }
    }

    /// Waits until this manager has applied `revision`, so that clients read their own writes.
    async fn has(&self, revision: u64) {
        let _ = tokio::time::timeout(PATIENCE, self.store.reached(revision)).await;
        self.catch_up();
    }

    /// Makes the log's newest intent visible on this node. [`intent_notices`] tells the subscribers later.
    fn catch_up(&self) {
        let newest = self.store.intent().borrow().clone();
        self.known.show(&newest);
    }

    /// Address that new nodes join at.
    pub fn rpc(&self) -> String {
        self.addresses.borrow().rpc.to_string()
    }

    /// Each node's progress towards `revision`.
    pub fn progress(&self, revision: u64, intent: &Intent, facts: &Facts, me: NodeId) -> Convergence {
        let reports = self.dispatcher.snapshot();
        let mut copies = self.dispatcher.recent_copies();
        let nodes: Vec<NodeProgress> = intent
            .nodes
            .iter()
            .map(|(id, n)| {
                let report = reports.get(id);
                let health = facts.health.get(id).copied().unwrap_or(NodeHealth::Unknown);
                let mut problems = report.map(|r| r.report.problems.clone()).unwrap_or_default();
                problems.extend(copies.remove(id));
                let seen_as = report.filter(|r| r.connected).and_then(|r| r.from);
                problems
                    .extend(seen_as.and_then(|from| cluster::verdict::undeclared_nat(intent, facts, *id, from.ip())));
                NodeProgress {
                    id: *id,
                    hostname: n.hostname.clone(),
                    living: *id == me
                        || (health == NodeHealth::Ready && !cluster::view::is_stuck(facts, *id))
                        || (health == NodeHealth::Unknown && report.is_some_and(|r| r.connected)),
                    applied: report.map_or(0, |r| r.report.applied),
                    problems,
                    datapath: report.map(|r| r.report.datapath.clone()).unwrap_or_default(),
                }
            })
            .collect();
        let converged = nodes.iter().filter(|n| n.living).all(|n| n.applied >= revision);
        Convergence {
            revision,
            converged,
            nodes,
        }
    }

    /// A service's current and past tasks.
    pub fn tasks(&self, service: &Name, facts: &Facts) -> Vec<TaskView> {
        let told = self
            .dispatcher
            .tasks(|id, _| id.slot().is_some_and(|(name, _)| name == *service));
        self.with_board(|board| {
            let (intent, now) = (self.node.intent(), Instant::now());
            // Whoever has seen a job end asks for its tasks at once, before the monitor's next round.
            if intent.jobs.contains_key(service) {
                board.place(&intent, now);
                self.dispatcher.each(|node, report| board.ended(node, &report.past));
            }
            board.view(service, &told, facts, now)
        })
    }

    /// Summarises the nodes' task reports by service.
    pub fn task_trouble(&self, intent: &Intent) -> BTreeMap<Name, TaskTrouble> {
        task_trouble::task_trouble(intent, &self.dispatcher.tasks(|_, status| says_something(status)))
    }

    /// Up to [`MAX_TASKS`] tasks of any service that match `wanted`.
    pub fn all_tasks(&self, intent: &Intent, facts: &Facts, wanted: impl Fn(&TaskView) -> bool) -> Vec<TaskView> {
        let told = self.dispatcher.tasks(|_, _| true);
        let now = Instant::now();
        let mut out = Vec::new();
        for name in intent.services.keys() {
            let lines = self.with_board(|b| b.view(name, &told, facts, now));
            out.extend(lines.into_iter().filter(|t| wanted(t)));
            if out.len() > MAX_TASKS {
                out.truncate(MAX_TASKS);
                break;
            }
        }
        out
    }

    fn living(&self, intent: &Intent, facts: &Facts, me: NodeId) -> Vec<NodeId> {
        self.progress(0, intent, facts, me)
            .nodes
            .into_iter()
            .filter(|n| n.living)
            .map(|n| n.id)
            .collect()
    }

    /// Asks every living node. A node that is found dead meanwhile is left out, as it would have been a moment later.
    async fn ask_all(&self, ask: NodeQuery) -> Vec<(NodeId, Result<NodeAnswer, String>)> {
        let nodes = self.living(&self.node.intent(), &self.node.facts(), self.node.me);
        let asks = nodes.into_iter().map(|node| self.ask_while_living(node, ask.clone()));
        join_all(asks).await.into_iter().flatten().collect()
    }

    async fn ask_while_living(&self, node: NodeId, ask: NodeQuery) -> Option<(NodeId, Result<NodeAnswer, String>)> {
        let mut answer = pin!(self.dispatcher.ask(node, ask, ASK));
        loop {
            // Polled, because a wait on the facts would wake one future for each node at each change.
            if let Ok(answer) = tokio::time::timeout(DEATH_CHECK, answer.as_mut()).await {
                return Some((node, answer.map_err(|e| e.to_string())));
            }

            let health = self.node.facts().health.get(&node).copied();
            if node != self.node.me && matches!(health, Some(NodeHealth::Down | NodeHealth::DaemonDown)) {
                return None;
            }
        }
    }

    /// Subnets that living nodes route outside of netd.
    pub async fn host_routes(&self) -> Result<Vec<(NodeId, IpNet)>, ApiError> {
        let mut out = Vec::new();
        for (node, answer) in self.ask_all(NodeQuery::HostRoutes).await {
            match answer {
                Ok(NodeAnswer::Routes { subnets }) => out.extend(subnets.into_iter().map(|s| (node, s))),
                Ok(NodeAnswer::Failed { why }) | Err(why) => {
                    return Err(ApiError::new(
                        Code::Unavailable,
                        format!("{node} cannot report which subnets it routes: {why}"),
                        "netctl node ls",
                    ));
                }
                Ok(_) => {
                    return Err(ApiError::internal(
                        "routes",
                        format!("{node} sent an unexpected answer"),
                    ));
                }
            }
        }
        Ok(out)
    }
}
