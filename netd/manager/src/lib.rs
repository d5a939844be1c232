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
//! | `change`, `request_id`, `read_index`, [`leader_client`] | writes that apply once, and consistent reads |
//! | `port_check`, `address_check`, `task_check` | ask the nodes before a change is accepted |
//! | `node_monitor`, `rollouts`, `raft_members`, `key_rotation` | the control loops |
//! | `cluster_tasks`, `task_pages`, `task_trouble`, `log_gathering` | views of tasks for the API |
//! | `bootstrap`, [`backup`], `survivors` | create and restore a cluster |
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

pub mod absent_nodes;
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
pub mod guarded_rollback;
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
mod outside_peers;
mod own_node;
mod paused_quarantines;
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
use key_rotation::{LogClock, SecretsCache};
use leader_client::LeaderClient;
use model::{
    ApiError, Code, Intent, Name, NodeId,
    api::{Convergence, MAX_TASKS, NodeHealth, NodeProgress, TaskView},
    problem::{Cause, error_lines},
    reasons::v0_5,
};
use netd_identity::Tls;
use netd_problems::Reporter;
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
use task_trouble::{TaskTrouble, is_complete_or_failing};
use tokio::{net::TcpListener, task::JoinSet};

pub use bootstrap::{FirstCommand, prepare_cluster};
pub use change::{Changed, Condition};
pub use dispatcher::{Leader, ReceivedReport};
pub use image_gate::{ImageGate, ImageGates};
pub use own_node::{OwnNode, QueryHandler};
pub use raft_transport::RaftTransport;
pub use request_id::RequestId;
pub use task_check::{ResolvedImage, without_binds};

/// How long a living node has to answer a question.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a question to a silent node waits for gossip's verdict. Gossip takes up to 5 s to confirm a death.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(7);
/// How often the wait for a node's answer checks whether that node has died.
const LIVENESS_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Longest wait for a leader to carry a command out.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry delay, unless an event prompts a retry.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Commands about nodes that share a write of the log. A larger batch would delay the handling of a death.
const MAX_BATCH: usize = 256;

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
    /// Serialises the commands that compete for scarce addresses.
    address_lock: tokio::sync::Mutex<()>,
    annotation_quota: annotation_quota::AnnotationQuota,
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
    pub reach: watch::Receiver<Arc<Intent>>,
}

impl From<ProposeError> for ApiError {
    fn from(e: ProposeError) -> ApiError {
        match e {
            ProposeError::Refused(refusal) => refusal.into(),
            other => ApiError::new(Code::Unavailable, other.to_string(), "netctl cluster members"),
        }
    }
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
            reach,
        } = parts;

        let peers = RaftTransport::start(RaftTransportConfig {
            raft: store.status().id,
            tls: tls.clone(),
            intent: reach.clone(),
            inbox: Arc::new(store.clone()),
        });
        let _ = transport.set(peers.clone());

        let manager = Arc::new_cyclic(|me: &Weak<Manager>| Manager {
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
            failed_steps: Reporter::new(Cause::Managers),
            guard_tracker: absent_nodes::GuardTracker::load(&node.state_dir),
            addresses,
            leader: watch::Sender::new(Leader::Nobody),
            secrets: SecretsCache::default(),
            members: Mutex::default(),
            address_lock: tokio::sync::Mutex::default(),
            annotation_quota: annotation_quota::AnnotationQuota::default(),
            open_requests: request_id::OpenRequests::default(),
            running: Mutex::default(),
            node: node.clone(),
            store,
        });
        manager.update_leader(&reach.borrow().clone());

        manager
            .dispatcher
            .restore_held_slots(held_slots_file::load(&node.state_dir));
        manager.spawn_tasks(listener, reach);
        manager
    }

    /// Spawns the server and the control loops. They hold the manager only weakly, since it owns them.
    fn spawn_tasks(self: &Arc<Self>, listener: TcpListener, reach: watch::Receiver<Arc<Intent>>) {
        let weak = Arc::downgrade(self);
        let dispatcher = self.dispatcher.clone();
        let known = self.known.clone();
        let tls = self.tls.clone();

        let mut running = self.running();
        running.spawn(netd_sync::boxed(held_slots_file::save_on_change(
            self.node.state_dir.clone(),
            dispatcher.clone(),
            known.watch(),
        )));
        running.spawn(netd_sync::boxed(absent_nodes::run(weak.clone())));

        running.spawn(netd_sync::boxed(watch_task("the managers' port", async move {
            dispatcher.serve(listener, tls).await
        })));
        running.spawn(netd_sync::boxed(watch_task(
            "the tracking of the leader",
            leadership::follow(weak.clone(), reach),
        )));

        running.spawn(netd_sync::boxed(watch_controller(
            "the node monitor",
            node_monitor::run(weak.clone()),
        )));
        running.spawn(netd_sync::boxed(watch_controller(
            "the rollouts",
            rollouts::run(weak.clone()),
        )));
        running.spawn(netd_sync::boxed(watch_controller(
            "Raft's membership",
            raft_members::run(weak.clone(), known.clone()),
        )));
        running.spawn(netd_sync::boxed(watch_controller(
            "the rotation of keys",
            key_rotation::run(weak),
        )));

        running.spawn(netd_sync::boxed(watch_task(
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
    pub fn raft(&self) -> u64 {
        self.store.status().id
    }

    /// Puts a command into the log, through whatever manager leads, and waits until it is applied here.
    pub async fn propose(&self, command: Command) -> Result<(u64, Applied), ApiError> {
        self.propose_as(request_id::next(), command).await
    }

    /// Proposes the first [`MAX_BATCH`] of these independent commands at once. The caller's next round repeats the
    /// others.
    async fn propose_some(&self, mut commands: Vec<Command>) -> Result<(), ApiError> {
        commands.truncate(MAX_BATCH);
        let outcomes = join_all(commands.into_iter().map(|command| self.propose(command))).await;
        outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))
    }

    /// Like [`Manager::propose`], under this id or a random one.
    ///
    /// The log applies each id only once, so an attempt with an unknown outcome is safely repeated.
    async fn propose_as(&self, request: Option<u128>, command: Command) -> Result<(u64, Applied), ApiError> {
        let request = match request {
            Some(id) => id,
            None => u128::from_le_bytes(netd_identity::random()?),
        };

        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        let mut leader = self.leader();
        loop {
            let current_leader = leader.borrow_and_update().clone();
            let outcome = match current_leader {
                Leader::Other { node, addr } => self.forward_to_leader(node, &addr, request, &command).await,
                // This manager may have just been elected without knowing it yet.
                Leader::Me | Leader::Nobody => self.propose_here(request, command.clone()).await,
            };
            let e = match outcome {
                Ok((revision, applied)) => {
                    self.wait_until_applied(revision).await;
                    return Ok((revision, applied));
                }
                Err(e @ (ProposeError::NotLeader { .. } | ProposeError::Unknown(_))) => e,
                Err(e) => return Err(e.into()),
            };

            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(self.no_leader(&e.to_string()));
            }
            let _ = tokio::time::timeout(remaining.min(RETRY_DELAY), leader.changed()).await;
        }
    }

    /// Sends a command to the leader `node`. Every failure but a final refusal counts as
    /// [`ProposeError::Unknown`], which makes the caller retry.
    async fn forward_to_leader(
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

        let not_leader = answer.headers().contains_key(leader_client::NOT_LEADER);
        match serde_json::from_slice::<ApiError>(answer.body()) {
            Ok(e) if !e.retryable && !not_leader => Err(ProposeError::Refused(e.into())),
            _ => Err(unknown(format!("{node} is no longer the leader"))),
        }
    }

    /// Waits until this manager has applied `revision`, so that clients read their own writes.
    async fn wait_until_applied(&self, revision: u64) {
        // The command is committed, so a timeout here must not turn it into a failure.
        let _ = tokio::time::timeout(PROPOSE_TIMEOUT, self.store.reached(revision)).await;
        self.catch_up();
    }

    /// Makes the log's newest intent visible on this node. [`intent_notices`] tells the subscribers later.
    fn catch_up(&self) {
        let newest = self.store.intent().borrow().clone();
        self.known.store_without_notice(&newest);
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
            .map(|(id, node)| {
                let report = reports.get(id);

                let reported = report.map(|received| &received.report);
                let mut problems = reported
                    .map(|report| v0_5::details_or_lines(&report.problem_details, &report.problems))
                    .unwrap_or_default();
                let mut seen_by_leader = Vec::from_iter(copies.remove(id));
                let seen_as = report
                    .filter(|received| received.connected)
                    .and_then(|received| received.from);
                seen_by_leader
                    .extend(seen_as.and_then(|from| cluster::verdict::undeclared_nat(intent, facts, *id, from.ip())));
                problems.extend_from_slice(&seen_by_leader);

                let living = *id == me || is_living(facts, *id, report.is_some_and(|received| received.connected));
                NodeProgress {
                    id: *id,
                    hostname: node.hostname.clone(),
                    living,
                    still_serves: false,
                    missing_guards: Vec::new(),
                    applied: report.map_or(0, |received| received.report.applied),
                    problems: error_lines(&problems),
                    problem_details: problems,
                    seen_by_leader: error_lines(&seen_by_leader),
                    datapath: report
                        .map(|received| received.report.datapath.clone())
                        .unwrap_or_default(),
                }
            })
            .collect();

        let converged = nodes
            .iter()
            .filter(|node| node.living)
            .all(|node| node.applied >= revision);
        Convergence {
            revision,
            converged,
            nodes,
        }
    }

    /// A service's current and past tasks.
    pub fn tasks(&self, service: &Name, facts: &Facts) -> Vec<TaskView> {
        let reported = self
            .dispatcher
            .tasks(|id, _| id.slot().is_some_and(|(name, _)| name == *service));
        self.with_board(|board| {
            let intent = self.node.intent();
            let now = Instant::now();
            // Whoever has seen a job end asks for its tasks at once, before the monitor's next round.
            if intent.jobs.contains_key(service) {
                board.apply_placement(&intent, now);
                self.dispatcher
                    .each(|node, report| board.record_ends(node, &report.past));
            }
            board.view(service, &reported, facts, now)
        })
    }

    /// Summarises the nodes' task reports by service.
    pub fn task_trouble(&self, intent: &Intent) -> BTreeMap<Name, TaskTrouble> {
        task_trouble::task_trouble(
            intent,
            &self.dispatcher.tasks(|_, status| is_complete_or_failing(status)),
        )
    }

    /// Up to [`MAX_TASKS`] tasks of any service that match `wanted`.
    pub fn all_tasks(&self, intent: &Intent, facts: &Facts, wanted: impl Fn(&TaskView) -> bool) -> Vec<TaskView> {
        let reported = self.dispatcher.tasks(|_, _| true);
        let now = Instant::now();
        let mut out = Vec::new();
        for name in intent.services.keys() {
            let lines = self.with_board(|board| board.view(name, &reported, facts, now));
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
            .filter(|node| node.living)
            .map(|node| node.id)
            .collect()
    }

    /// Asks every living node. A node that is found dead meanwhile is left out, as it would have been a moment later.
    async fn ask_all(&self, ask: NodeQuery) -> Vec<(NodeId, Result<NodeAnswer, String>)> {
        let nodes = self.living(&self.node.intent(), &self.node.facts(), self.node.me);
        let asks = nodes.into_iter().map(|node| self.ask_while_living(node, ask.clone()));
        join_all(asks).await.into_iter().flatten().collect()
    }

    async fn ask_while_living(&self, node: NodeId, ask: NodeQuery) -> Option<(NodeId, Result<NodeAnswer, String>)> {
        let answer = async {
            let verdict_due = tokio::time::Instant::now() + VERDICT_TIMEOUT;
            let answer = self.dispatcher.ask(node, ask, QUERY_TIMEOUT).await;
            if answer.is_err() {
                tokio::time::sleep_until(verdict_due).await;
            }
            (node, answer.map_err(|e| e.to_string()))
        };
        self.while_living(node, answer).await
    }

    /// Waits for a node's `answer`. Returns `None` once the node is found dead, or without its netd.
    async fn while_living<T>(&self, node: NodeId, answer: impl Future<Output = T>) -> Option<T> {
        let mut answer = pin!(answer);
        loop {
            // Polled, because a wait on the facts would wake one future for each node at each change.
            if let Ok(answer) = tokio::time::timeout(LIVENESS_CHECK_INTERVAL, answer.as_mut()).await {
                return Some(answer);
            }

            let health = self.node.facts().health.get(&node).copied();
            if node != self.node.me && matches!(health, Some(NodeHealth::Down | NodeHealth::DaemonDown)) {
                return None;
            }
        }
    }

    /// Subnets that living nodes use outside of netd.
    pub async fn host_routes(&self) -> Result<HostSubnets, ApiError> {
        let mut out = HostSubnets::default();
        for (node, answer) in self.ask_all(NodeQuery::HostRoutes).await {
            match answer {
                Ok(NodeAnswer::Routes { subnets, with_peers }) => {
                    out.routed.extend(subnets.into_iter().map(|subnet| (node, subnet)));
                    out.with_peers.extend(with_peers);
                }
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

/// The subnets that the nodes' hosts use.
#[derive(Debug, Default)]
pub struct HostSubnets {
    pub routed: Vec<(NodeId, IpNet)>,
    /// The subnets of the default pools in which some host talks to an address.
    pub with_peers: Vec<IpNet>,
}

/// Whether another node can be expected to apply changes and answer queries, so that callers should wait for it.
fn is_living(facts: &Facts, node: NodeId, has_stream: bool) -> bool {
    match facts.health.get(&node) {
        Some(NodeHealth::Ready) => !cluster::view::is_stuck(facts, node),
        // While gossip has no opinion on a node, its open stream shows that it lives.
        Some(NodeHealth::Unknown) | None => has_stream,
        Some(_) => false,
    }
}
