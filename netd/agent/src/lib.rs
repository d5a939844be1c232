//! The work that every node does for itself: endpoints, rows, gossip, names, certificates and reports.
//!
//! `netd-lifecycle` starts an [`Agent`] when the node becomes a member of a cluster, and the API's handlers call
//! it. The agent combines two sources of knowledge:
//!
//! - The *intent* is the cluster state that the managers replicate: nodes, networks, services and placements.
//! - The *facts* spread by gossip. They hold each node's health and *rows*, the records that it publishes about
//!   itself and its *endpoints*. An endpoint connects a network namespace to an overlay network.
//!
//! From both, the *reconciler* programs the kernel. Tasks are started by a separate program, the *runner*.
//!
//! | area | modules |
//! |---|---|
//! | this host | [`address`], [`host`], [`hardware`], [`node_file`], `port_register` |
//! | the managers | [`join_client`], [`dispatcher_client`], [`cert_renewal`], `node_report`, `manager_queries` |
//! | other nodes | [`gossip`], `row_publisher`, `verdict`, [`floating`], [`encryption`] |
//! | endpoints | [`endpoints`], `attach`, `drain`, `endpoint_settings`, `listener_watch`, `process_watch` |
//! | the reconciler | [`datapath`], [`datapath_choice`], [`datapath_handle`] |
//! | DNS | [`name_service`], [`name_table`], [`dns_server`] |
//! | tasks | [`task_tracker`], [`runner_presence`], [`runner_socket`], [`ended_jobs`], `leases`, `task_logs` |
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

pub mod address;
pub mod assignments;
mod attach;
mod background_tasks;
mod catch_up;
pub mod cert_renewal;
mod confinement;
pub mod datapath;
pub mod datapath_choice;
pub mod datapath_handle;
pub mod dispatcher_client;
mod drain;
pub mod encryption;
pub mod ended_jobs;
mod endpoint_settings;
pub mod endpoints;
pub mod floating;
pub mod gossip;
pub mod hardware;
pub mod host;
pub mod host_peers;
pub mod join_client;
mod leases;
mod listener_watch;
mod local_tasks;
pub mod local_view;
pub mod lock_notice;
mod long_work;
mod manager_outages;
mod manager_queries;
pub mod name_service;
pub mod name_table;
pub mod node_credentials;
pub mod node_file;
mod node_report;
pub mod older_sharers;
mod port_register;
mod problems;
mod process_watch;
mod row_publisher;
pub mod runner_presence;
pub mod runner_socket;
mod task_check;
pub mod task_history_file;
pub mod task_logs;
pub mod task_tracker;
mod verdict;

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use address::wildcard;
use background_tasks::BackgroundTasks;
use catch_up::{sync_with_peers, wait_for_current_intent};
use datapath::{DatapathInputs, Reconciled, StartDatapath};
use datapath_handle::DatapathHandle;
use dispatcher_client::{DispatcherClient, DispatcherClientConfig};
use ended_jobs::EndedJobs;
use endpoints::{Endpoints, LocalEndpoints, release_unused_blocks, return_addresses, withhold_trusted_addresses};
use floating::FloatingAddresses;
use gossip::{Gossip, GossipConfig};
use local_view::LocalView;
use model::{
    ApiError, Code, EndpointId, Intent, NodeId,
    api::TaskStatus,
    problem::{Explain, Problem},
};
use name_service::NameService;
use netd_config::Config;
use netd_gossip::facts::Facts;
use netd_identity::{Credentials, NodeKey, Tls, Vault};
use netd_rpc::{
    IntentWatch, LocalManager, NodeAddresses,
    message::{NodeAnswer, NodeQuery},
};
use netd_support::sync::watch;
use node_credentials::NodeCredentials;
use row_publisher::RowPublisher;
use runner_presence::Runners;
use task_tracker::TaskTracker;
use tokio::sync::{mpsc, oneshot};

pub use netd_dns_server as dns_server;

/// Longest wait for the first intent after joining.
const FIRST_INTENT_TIMEOUT: Duration = Duration::from_secs(15);

/// The values that an agent starts from.
pub struct AgentParts {
    pub hostname: String,
    /// This node's current addresses.
    pub now: NodeAddresses,
    /// Gossip addresses of other nodes, learned at the join.
    pub seeds: Vec<SocketAddr>,
    /// The newest intent that this node has.
    pub known: IntentWatch,
    /// The intent comes from this node's own log, so the start waits for no other manager.
    pub has_log: bool,
    pub key: Arc<NodeKey>,
    pub tls: Arc<Tls>,
    pub vault: Arc<Vault>,
    pub runners: Runners,
    pub start_datapath: StartDatapath,
}

/// Queries from a manager, each with the channel for its answer.
pub(crate) type ManagerQueries = mpsc::Receiver<(NodeQuery, oneshot::Sender<NodeAnswer>)>;

/// The parts that run on every node of a cluster, whatever its role.
///
/// Each part owns its state. `Agent` starts and joins them. Its other methods change endpoints, which involves most
/// parts: see `attach`, `drain` and `endpoint_settings`. The fields are dropped in this order.
pub struct Agent {
    pub me: NodeId,
    pub config: Config,
    pub hostname: String,
    intent_source: IntentWatch,
    local_manager: watch::Sender<Option<LocalManager>>,
    addresses: watch::Sender<NodeAddresses>,
    pub gossip: Gossip,
    datapath: DatapathHandle,
    pub to_manager: DispatcherClient,
    /// The newest revision that this node may acknowledge: a restart would undo no narrowing of access up to it.
    pub durable_revision: watch::Sender<u64>,
    /// While this node leads: the nodes without a stream to it.
    pub streamless: watch::Sender<BTreeSet<NodeId>>,

    view: LocalView,
    endpoints: Arc<LocalEndpoints>,
    tasks: TaskTracker,
    names: NameService,
    floating: FloatingAddresses,
    credentials: NodeCredentials,
    background: BackgroundTasks,
}

impl Agent {
    /// Starts gossip, the stream to a manager, the reconciler and the DNS server.
    ///
    /// The agent catches up with other nodes before the reconciler's first pass. With a stale view, a restart
    /// would withdraw backends from the kernel.
    pub async fn start(
        config: &Config,
        credentials: &Credentials,
        parts: AgentParts,
    ) -> Result<(Arc<Agent>, ManagerQueries), ApiError> {
        let AgentParts {
            hostname,
            now,
            seeds,
            known,
            has_log,
            key,
            tls,
            vault,
            runners,
            start_datapath,
        } = parts;
        let me = credentials.node;
        let state_dir = config.node.state_dir.clone();
        let addresses = watch::Sender::new(now.clone());
        let intent = known.watch();
        let local = watch::Sender::new(None);
        let (to_manager, queries) = DispatcherClient::start(DispatcherClientConfig {
            me,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            tls: tls.clone(),
            seed_managers: credentials
                .managers
                .iter()
                .filter_map(|address| address.parse().ok())
                .collect(),
            local: local.subscribe(),
            intent: known.clone(),
        });

        let is_duplicate = !has_log && to_manager.is_refused_as_duplicate().await;
        let gossip_addr = now.gossip;
        let gossip_config = GossipConfig {
            me,
            cluster: credentials.cluster.clone(),
            signer: key.signer(&credentials.cluster)?,
            listen: wildcard(config.cluster.gossip_port),
            advertise: gossip_addr,
            keys: credentials.gossip.clone(),
            tls: tls.clone(),
            state_dir: state_dir.clone(),
            tunnel: config.tunnel_namespace(),
        };
        let gossip = Gossip::start(gossip_config, intent.clone())
            .await
            .map_err(gossip_start_error)?;
        let seeds = gossip_seeds(config, credentials, seeds, gossip_addr);
        let facts = gossip.facts();
        let saved_facts = facts.borrow().clone();
        if is_duplicate {
            // Another host has this node's identity, and rows from here would replace its rows. A failure to
            // save the view does not matter then.
            let _ = gossip.stop().await;
        } else {
            sync_with_peers(&gossip, &saved_facts, me, &seeds).await;
        }

        let mut endpoints = Endpoints::open(&state_dir).map_err(|e| ApiError::internal("endpoints", e))?;
        if let Err(e) = endpoints.remove_lost_tasks() {
            tracing::warn!("cannot remove the endpoints of tasks that ended with the last boot: {e}");
        }
        endpoints.restore_from_rows(saved_facts.rows.get(&me).into_iter().flat_map(|rows| rows.iter()));
        let endpoints = Arc::new(Mutex::new(endpoints));

        // Before reconciling, refresh the listening ports and fetch the newest intent.
        endpoints::listening_ports::refresh(&endpoints).await;
        if !has_log && !is_duplicate {
            wait_for_current_intent(&to_manager, intent.clone()).await;
        }
        let inputs = DatapathInputs {
            me,
            config: config.clone(),
            addresses: addresses.subscribe(),
            intent: intent.clone(),
            facts: facts.clone(),
            endpoints: endpoints.clone(),
            only_add: false,
            probe_key: Some(key.probe_key()),
        };
        let reconciler = start_datapath(inputs).map_err(|e| ApiError::internal("the reconciler", e))?;

        let names = NameService::start(config);
        let view = LocalView::new(me, intent, facts);
        let endpoints = Arc::new(LocalEndpoints::new(endpoints));
        let datapath = DatapathHandle::new(reconciler);

        let rebooted = !assignments::were_sent(&config.node.run_dir);
        let ended_jobs = EndedJobs::open(&state_dir, &credentials.cluster, &view.intent(), me, rebooted);
        let history = task_history_file::History::load(&state_dir, rebooted);
        let sharers = older_sharers::OlderSharers::open(&state_dir);
        let tasks = TaskTracker::new(view.clone(), runners, endpoints.clone(), ended_jobs, history, sharers);

        let agent = Arc::new(Agent {
            me,
            config: config.clone(),
            hostname,
            intent_source: known,
            local_manager: local,
            addresses,
            gossip,
            datapath,
            to_manager,
            durable_revision: watch::Sender::new(0),
            streamless: watch::Sender::default(),
            floating: FloatingAddresses::new(view.clone()),
            view,
            endpoints,
            tasks,
            names,
            credentials: NodeCredentials::new(credentials, tls, key, vault),
            background: BackgroundTasks::default(),
        });
        Ok((agent, queries))
    }

    /// Publishes this node's row and spawns the tasks that keep rows, reports, names and credentials current.
    pub fn run(self: &Arc<Self>, credentials: Credentials) {
        self.publish_node();
        self.spawn_with(|agent| async move { agent.rows().keep_node_row().await });
        self.spawn_with(|agent| async move { agent.rows().keep_endpoint_rows().await });
        self.spawn_after_hold(process_watch::watch_processes);
        self.spawn_with(leases::renew_leases);
        self.spawn_with(verdict::run);
        self.spawn_after_hold(attach::reap_attachments);
        self.spawn_after_hold(attach::remove_orphaned_namespaces);
        self.spawn_with(|agent| async move { agent.floating.keep(&agent.gossip, &agent.datapath).await });
        self.spawn_with(encryption::follow_switch);
        self.spawn_with(encryption::follow_probes);
        self.spawn_with(|agent| async move { agent.datapath.wake_on_changes(&agent.view, &agent.endpoints).await });
        self.spawn_with(|agent| async move { node_report::send_reports(&agent).await });
        self.spawn_with(|agent| async move { problems::watch_disk_space(&agent).await });
        self.spawn_with(|agent| async move {
            agent
                .names
                .keep_table(&agent.config, &agent.view, &agent.datapath, &agent.rows())
                .await
        });
        self.spawn_with(|agent| async move { agent.names.keep_namespaces(&agent.endpoints, &agent.datapath).await });
        self.spawn_after_hold(|agent| async move { withhold_trusted_addresses(&agent.endpoints, &agent.view).await });
        self.spawn_after_hold(|agent| async move {
            release_unused_blocks(&agent.endpoints, &agent.view, &agent.to_manager).await
        });
        self.spawn_after_hold(|agent| async move {
            return_addresses(&agent.endpoints, &agent.view, &agent.to_manager).await
        });
        self.spawn(manager_outages::log_outages(self.to_manager.connected()));
        self.spawn_with(|agent| async move { agent.tasks.keep_history(&agent.config.node.state_dir).await });

        let renewer = self.credentials.renewer(
            credentials,
            &self.view,
            self.to_manager.clone(),
            self.local_manager.subscribe(),
        );
        let gossip = self.gossip.clone();
        self.spawn(cert_renewal::keep_credentials(renewer, move |keys| {
            gossip.set_keys(keys)
        }));
    }

    /// Answers the managers' queries until their channel closes.
    pub async fn answer_queries<F: Future<Output = Result<SocketAddr, impl std::fmt::Display>>>(
        self: Arc<Self>,
        queries: ManagerQueries,
        manager_address: impl Fn() -> F,
    ) {
        manager_queries::answer(
            &self.config,
            &self.view,
            &self.tasks,
            &self.endpoints,
            queries,
            manager_address,
        )
        .await;
    }

    /// Spawns a task that runs until [`Agent::abort_background_tasks`], or until the agent is dropped.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.background.spawn(task);
    }

    fn spawn_with<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, task: impl FnOnce(Arc<Agent>) -> F) {
        self.spawn(task(self.clone()));
    }

    /// Spawns a task that changes endpoints or addresses, and so must not begin [on hold](model::format::is_held).
    ///
    /// Rows, names and floating addresses need no such care: they wait for the reconciler's first pass.
    fn spawn_after_hold<F: Future<Output = ()> + Send + 'static>(self: &Arc<Self>, task: impl FnOnce(Arc<Agent>) -> F) {
        let mut intents = self.intent_changes();
        let task = task(self.clone());
        self.spawn(async move {
            if intents.wait_for(|intent| !model::format::is_held(intent)).await.is_ok() {
                task.await;
            }
        });
    }

    /// Ends every task started with [`Agent::spawn`].
    pub async fn abort_background_tasks(&self) {
        self.background.abort_all().await;
    }

    pub fn credentials(&self) -> &NodeCredentials {
        &self.credentials
    }

    pub fn datapath(&self) -> &DatapathHandle {
        &self.datapath
    }

    pub fn names(&self) -> &NameService {
        &self.names
    }

    pub fn floating(&self) -> &FloatingAddresses {
        &self.floating
    }

    pub fn tasks(&self) -> &TaskTracker {
        &self.tasks
    }

    /// Locks the table of this node's endpoints. Never hold the guard across an await.
    pub fn endpoints(&self) -> MutexGuard<'_, Endpoints> {
        self.endpoints.table()
    }

    fn rows(&self) -> RowPublisher<'_> {
        RowPublisher {
            hostname: &self.hostname,
            addresses: &self.addresses,
            view: &self.view,
            gossip: &self.gossip,
            datapath: &self.datapath,
            endpoints: &self.endpoints,
            key: self.credentials.key(),
        }
    }

    /// Takes newer intents, from a manager's stream or from the local log.
    pub fn intent_source(&self) -> &IntentWatch {
        &self.intent_source
    }

    /// The manager in this process. The daemon sets it while this node has that role.
    pub fn local_manager(&self) -> &watch::Sender<Option<LocalManager>> {
        &self.local_manager
    }

    pub fn addresses(&self) -> NodeAddresses {
        self.addresses.borrow().clone()
    }

    pub fn address_changes(&self) -> watch::Receiver<NodeAddresses> {
        self.addresses.subscribe()
    }

    /// Replaces this node's addresses, and returns the previous ones. Other nodes learn of the change from
    /// [`Agent::publish_node`].
    pub fn set_addresses(&self, addresses: NodeAddresses) -> NodeAddresses {
        self.addresses.send_replace(addresses)
    }

    /// The newest intent known here.
    pub fn intent(&self) -> Arc<Intent> {
        self.view.intent()
    }

    pub fn intent_changes(&self) -> watch::Receiver<Arc<Intent>> {
        self.view.intent_changes()
    }

    /// The newest facts known here.
    pub fn facts(&self) -> Arc<Facts> {
        self.view.facts()
    }

    pub fn facts_changes(&self) -> watch::Receiver<Arc<Facts>> {
        self.view.facts_changes()
    }

    pub fn node_facts_changes(&self) -> local_view::NodeFactsChanges {
        self.view.node_facts_changes()
    }

    /// The result of the last reconciler pass.
    pub fn reconciled(&self) -> Arc<Reconciled> {
        self.datapath.status()
    }

    pub fn reconcile_changes(&self) -> watch::Receiver<Arc<Reconciled>> {
        self.datapath.status_changes()
    }

    /// Publishes this node's row.
    pub fn publish_node(&self) {
        self.rows().publish_node();
    }

    /// Records a runner's task report, which decides whether the task's endpoints get new connections.
    pub fn record_task_report(&self, id: EndpointId, status: TaskStatus) -> Result<(), ApiError> {
        self.tasks.record_report(id, status, &self.rows())
    }

    /// Waits for the first intent after joining.
    pub async fn wait_for_first_intent(&self) -> Result<(), ApiError> {
        let mut intent = self.intent_changes();
        let is_member = intent.wait_for(|intent| intent.nodes.contains_key(&self.me));
        match tokio::time::timeout(FIRST_INTENT_TIMEOUT, is_member).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::new(
                Code::Unavailable,
                "joined, but no manager sent the cluster's intent",
                "on a manager: netctl cluster members",
            )),
        }
    }

    /// Notifies the managers and peers that this node leaves.
    pub async fn announce_leave(&self) -> Result<(), ApiError> {
        self.to_manager.leave().await?;
        self.gossip.leave().await;
        Ok(())
    }

    /// Removes all of netd's objects from the kernel.
    pub async fn unload(&self) -> Result<(), Problem> {
        netd_liveness::witness::pulse::end::<netd_liveness::witness::pulse::DaemonPulse>(
            &self.config.socket().with_file_name(""),
        );
        netd_support::problems::forget_failures();
        let names_unloaded = self.names.server().unload().await;

        let owned_namespaces: BTreeSet<_> = self
            .endpoints()
            .all()
            .values()
            .filter(|endpoint| endpoint.owns_netns)
            .map(|endpoint| endpoint.netns.clone())
            .collect();
        let reconciler = self.datapath.reconciler();
        let cleared = netd_support::sync::spawn_blocking(move || {
            let unloaded = reconciler.unload();
            for path in owned_namespaces {
                if let Err(e) = kernel::netns::remove(&path) {
                    tracing::warn!("{}", e.explain());
                }
            }
            unloaded
        });
        cleared.await.map_err(|e| e.to_string())?.and(names_unloaded)
    }
}

fn gossip_start_error(error: gossip::GossipError) -> ApiError {
    ApiError::new(
        Code::Conflict,
        format!("gossip cannot start: {error}"),
        "set another cluster.gossip_port, or look who has it: ss -lunp",
    )
    .because("port_held")
    .about("node", "self")
}

/// The addresses to contact first: the managers, on this node's own gossip port, and those learned at the join.
fn gossip_seeds(
    config: &Config,
    credentials: &Credentials,
    learned: Vec<SocketAddr>,
    own: SocketAddr,
) -> Vec<SocketAddr> {
    credentials
        .managers
        .iter()
        .filter_map(|manager| manager.parse::<SocketAddr>().ok())
        .map(|manager| SocketAddr::new(manager.ip(), config.cluster.gossip_port))
        .chain(learned)
        .filter(|seed| *seed != own)
        .collect()
}
