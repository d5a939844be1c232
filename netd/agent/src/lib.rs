//! The work that every node does for itself: endpoints, rows, gossip, names, certificates and reports.
#![allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

pub mod address;
pub mod assignments;
mod attach;
mod catch_up;
pub mod cert_renewal;
pub mod datapath;
pub mod datapath_choice;
pub mod dispatcher_client;
pub mod dns_server;
mod dns_sync;
mod drain;
pub mod ended_jobs;
mod endpoint_settings;
pub mod endpoints;
pub mod gossip;
mod handover;
pub mod hardware;
pub mod host;
pub mod join_client;
pub mod listening_ports;
mod local_tasks;
mod manager_queries;
pub mod name_table;
mod process_watch;
mod reports;
mod row_publisher;
pub mod runner_presence;
pub mod runner_socket;
mod task_check;
mod task_logs;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use address::wildcard;
use catch_up::{sync_with_peers, wait_for_current_intent};
use cluster::{
    rows::Facts,
    view::{self, Release, known_to_managers},
};
use datapath::{AttachmentChanges, DatapathInputs, Reconcile, Reconciled, StartDatapath};
use dispatcher_client::{DispatcherClient, DispatcherClientConfig};
use dns_server::DnsServer;
use ended_jobs::EndedJobs;
use endpoints::{Endpoints, UnusedBlocks};
use gossip::{Gossip, GossipConfig};
use local_tasks::LocalTasks;
use model::{ApiError, Code, Intent, NodeId, NodeRow, Vni, intent::Role};
use netd_config::Config;
use netd_identity::{Credentials, Holding, Issued, NodeKey, Tls, Vault};
use netd_rpc::{
    IntentWatch, LocalManager, NodeAddresses,
    message::{NodeAnswer, NodeQuery},
};

use runner_presence::Runners;
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
};

/// Longest wait for the first intent after joining.
const FIRST_INTENT: Duration = Duration::from_secs(15);

/// Interval between checks for unused address blocks.
const RELEASE: Duration = Duration::from_secs(60);

/// The values that an agent starts from.
pub struct AgentParts {
    pub hostname: String,
    pub now: NodeAddresses,
    /// Gossip addresses of other nodes, learned at the join.
    pub seeds: Vec<SocketAddr>,
    pub known: IntentWatch,
    /// The intent comes from this node's own log, so the start waits for no other manager.
    pub has_log: bool,
    pub key: Arc<NodeKey>,
    pub tls: Arc<Tls>,
    pub vault: Arc<Vault>,
    pub runners: Runners,
    pub start_datapath: StartDatapath,
}

/// Questions from a manager, each with the channel for its answer.
pub(crate) type Questions = mpsc::Receiver<(NodeQuery, oneshot::Sender<NodeAnswer>)>;

/// The parts that run on every node of a cluster, whatever its role.
pub struct Agent {
    pub me: NodeId,
    pub config: Config,
    pub known: IntentWatch,
    pub tls: Arc<Tls>,
    pub key: Arc<NodeKey>,
    pub local: watch::Sender<Option<LocalManager>>,
    pub runners: Runners,
    pub hostname: String,
    pub addresses: watch::Sender<NodeAddresses>,
    pub gossip: Gossip,
    pub reconciler: Arc<dyn Reconcile>,
    /// Serialises attach and detach.
    pub(crate) attaching: tokio::sync::Mutex<()>,
    /// Serialises updates of the DNS server's namespaces.
    pub(crate) naming: tokio::sync::Mutex<()>,
    pub to_manager: DispatcherClient,
    pub(crate) intent: watch::Receiver<Arc<Intent>>,
    pub facts: watch::Receiver<Arc<Facts>>,
    pub reconciled: watch::Receiver<Arc<Reconciled>>,
    pub(crate) endpoints: Arc<Mutex<Endpoints>>,
    endpoints_version: watch::Sender<u64>,
    pub tasks: watch::Sender<LocalTasks>,
    pub ended_jobs: EndedJobs,
    pub names: DnsServer,
    name_table: watch::Sender<Arc<dns::NameTable>>,
    /// The table is empty until the first reconciler pass has ended.
    has_name_table: watch::Sender<bool>,
    /// The certificates and keys that this node holds.
    pub holding: watch::Sender<Holding>,
    /// The role in this node's certificate.
    pub certified: watch::Sender<Role>,
    /// Why certificate renewal is failing.
    trouble: watch::Sender<Option<String>>,
    /// A certificate obtained with a token, waiting to be installed.
    pub renewed: watch::Sender<Option<Issued>>,
    pub vault: Arc<Vault>,
    running: Mutex<JoinSet<()>>,
}

impl Agent {
    /// Starts gossip, the stream to a manager, the reconciler and the DNS server.
    ///
    /// The order matters. The agent asks other nodes before the reconciler first compares, or a restart would withdraw backends.
    pub async fn start(
        config: &Config,
        credentials: &Credentials,
        parts: AgentParts,
    ) -> Result<(Arc<Agent>, Questions), ApiError> {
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
        let (me, state) = (credentials.node, config.node.state_dir.clone());
        let addresses = watch::Sender::new(now.clone());
        let intent = known.watch();
        let local = watch::Sender::new(None);
        let (to_manager, asked) = DispatcherClient::start(DispatcherClientConfig {
            me,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            tls: tls.clone(),
            seed_managers: credentials.managers.iter().filter_map(|m| m.parse().ok()).collect(),
            local: local.subscribe(),
            intent: known.clone(),
        });

        let gossip_addr = now.gossip;
        let gossip = Gossip::start(
            GossipConfig {
                me,
                cluster: credentials.cluster.clone(),
                signer: key.signer(&credentials.cluster)?,
                listen: wildcard(config.cluster.gossip_port),
                advertise: gossip_addr,
                keys: credentials.gossip.clone(),
                tls: tls.clone(),
                state_dir: state.clone(),
            },
            intent.clone(),
        )
        .await
        .map_err(|e| {
            ApiError::new(
                Code::Conflict,
                format!("gossip cannot start: {e}"),
                "set another cluster.gossip_port, or look who has it: ss -lunp",
            )
            .because("port_held")
            .about("node", "self")
        })?;
        let seeds: Vec<SocketAddr> = credentials
            .managers
            .iter()
            .filter_map(|m| m.parse::<SocketAddr>().ok())
            .map(|m| SocketAddr::new(m.ip(), config.cluster.gossip_port))
            .chain(seeds)
            .filter(|a| *a != gossip_addr)
            .collect();
        let facts = gossip.facts();
        let last = facts.borrow().clone();
        sync_with_peers(&gossip, &last, me, &seeds).await;

        let mut endpoints = Endpoints::open(&state).map_err(|e| ApiError::internal("endpoints", e))?;
        endpoints.restore_served(last.rows.get(&me).into_iter().flat_map(|rows| rows.iter()));
        let endpoints = Arc::new(Mutex::new(endpoints));
        // Before reconciling, refresh the listening ports and fetch the newest intent.
        listening_ports::refresh(&endpoints).await;
        if !has_log {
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
        };
        let reconciler = start_datapath(inputs).map_err(|e| ApiError::internal("the reconciler", e))?;
        let name_table = watch::Sender::default();
        let names = DnsServer::start(name_table.subscribe(), config);
        let agent = Arc::new(Agent {
            me,
            config: config.clone(),
            known,
            tls: tls.clone(),
            key,
            local,
            runners,
            hostname,
            addresses,
            gossip,
            reconciled: reconciler.status(),
            reconciler,
            attaching: tokio::sync::Mutex::new(()),
            naming: tokio::sync::Mutex::new(()),
            to_manager,
            intent,
            facts,
            endpoints,
            endpoints_version: watch::Sender::new(0),
            tasks: watch::Sender::new(LocalTasks::default()),
            ended_jobs: EndedJobs::open(&state, &credentials.cluster),
            names,
            name_table,
            has_name_table: watch::Sender::new(false),
            holding: watch::Sender::new(cert_renewal::holding(credentials, &tls)),
            certified: watch::Sender::new(credentials.role),
            trouble: watch::Sender::new(None),
            renewed: watch::Sender::new(None),
            vault,
            running: Mutex::default(),
        });
        Ok((agent, asked))
    }

    /// Publishes this node's row and spawns the tasks that keep rows, reports, names and credentials current.
    pub fn run(self: &Arc<Self>, credentials: Credentials) {
        self.publish_node();
        self.spawn(self.clone().follow_settings());
        self.spawn(self.clone().keep_rows());
        self.spawn(self.clone().watch_processes());
        self.spawn(self.clone().wake_reconciler());
        self.spawn(self.clone().report());
        self.spawn(self.clone().keep_table());
        self.spawn(self.clone().keep_names());
        self.spawn(self.clone().release_blocks());
        let custody = cert_renewal::CredentialKeeper {
            credentials,
            me: self.me,
            to_manager: self.to_manager.clone(),
            vault: self.vault.clone(),
            key: self.key.clone(),
            tls: self.tls.clone(),
            intent: self.intent.clone(),
            local_manager: self.local.subscribe(),
            holding: self.holding.clone(),
            certified_role: self.certified.clone(),
            problem: self.trouble.clone(),
            token_certificate: self.renewed.subscribe(),
        };
        self.spawn({
            let gossip = self.gossip.clone();
            cert_renewal::keep_credentials(custody, move |keys| gossip.set_keys(keys).map_err(|e| e.to_string()))
        });
    }

    pub fn spawn(&self, f: impl Future<Output = ()> + Send + 'static) {
        if let Ok(mut r) = self.running.lock() {
            while r.try_join_next().is_some() {}
            r.spawn(f);
        }
    }

    /// Why certificate renewal is failing, if it is.
    pub fn trouble(&self) -> Option<String> {
        self.trouble.borrow().clone()
    }

    pub fn addresses(&self) -> NodeAddresses {
        self.addresses.borrow().clone()
    }

    /// The newest intent known here.
    pub fn intent(&self) -> Arc<Intent> {
        self.intent.borrow().clone()
    }

    pub fn intent_changes(&self) -> watch::Receiver<Arc<Intent>> {
        self.intent.clone()
    }

    /// The newest facts known here.
    pub fn facts(&self) -> Arc<Facts> {
        self.facts.borrow().clone()
    }

    pub fn facts_changes(&self) -> watch::Receiver<Arc<Facts>> {
        self.facts.clone()
    }

    /// Why this data path was chosen.
    pub fn datapath_why(&self) -> String {
        self.reconciler.chosen().why.clone()
    }

    /// The result of the last reconciler pass.
    pub fn reconciled(&self) -> Arc<Reconciled> {
        self.reconciled.borrow().clone()
    }

    pub fn reconcile_changes(&self) -> watch::Receiver<Arc<Reconciled>> {
        self.reconciled.clone()
    }

    pub(crate) fn attachment_changes(&self) -> AttachmentChanges {
        AttachmentChanges::new(self.reconcile_changes())
    }

    /// Endpoints of this node. Never held over an await.
    pub fn endpoints(&self) -> MutexGuard<'_, Endpoints> {
        // A panic under the lock would leave the table consistent.
        self.endpoints.lock().unwrap_or_else(|e| e.into_inner())
    }

    pub(crate) fn endpoints_changed(&self) {
        self.endpoints_version.send_modify(|n| *n += 1);
    }

    pub(crate) fn endpoint_changes(&self) -> watch::Receiver<u64> {
        self.endpoints_version.subscribe()
    }

    /// A node's own row.
    pub fn node_row<'a>(&self, facts: &'a Facts, node: NodeId) -> Option<&'a NodeRow> {
        view::node_row(facts, node)
    }

    /// Counts of full and incremental intent transfers.
    pub fn taken(&self) -> model::api::IntentTransfers {
        self.to_manager.intent_transfers()
    }

    pub(crate) async fn request_block(&self, vni: Vni) -> Result<u32, ApiError> {
        self.to_manager.request_block(vni).await
    }

    /// Returns unused address blocks to the log, until the node leaves the cluster.
    async fn release_blocks(self: Arc<Self>) {
        let mut unused = UnusedBlocks::default();
        let mut every = tokio::time::interval(RELEASE);
        loop {
            every.tick().await;
            let (intent, facts) = (self.intent(), self.facts());
            let known = known_to_managers(&intent, &facts, Release(0, 2), "releasing address blocks");
            // Without a manager to take it back, setting a block aside would only waste it.
            if known.is_err() || !*self.to_manager.connected().borrow() {
                continue;
            }
            let due = {
                // Do not run between an attach choosing an address and recording it.
                let _turn = self.attaching.lock().await;
                self.endpoints()
                    .release(&mut unused, &intent, self.me, std::time::Instant::now())
            };
            let due = due.unwrap_or_else(|e| {
                tracing::warn!("cannot release unused address blocks: {e}");
                BTreeMap::new()
            });
            for (vni, blocks) in due {
                if let Err(e) = self.to_manager.release_blocks(vni, blocks).await {
                    tracing::debug!(%vni, "cannot release address blocks, retrying in a minute: {}", e.message);
                }
            }
        }
    }

    /// Waits until all living nodes hold this node's rows up to `version`. `false`: not within `limit`.
    pub(crate) async fn wait_for_ack(&self, version: u64, limit: Duration) -> bool {
        let mut held = self.to_manager.acked_version();
        matches!(
            tokio::time::timeout(limit, held.wait_for(|v| *v >= version)).await,
            Ok(Ok(_))
        )
    }

    /// Counters of the data path that are not 0.
    pub async fn counters(&self) -> BTreeMap<String, u64> {
        let reconciler = self.reconciler.clone();
        tokio::task::spawn_blocking(move || reconciler.counters())
            .await
            .unwrap_or_default()
    }

    /// Waits for the first intent after joining.
    pub async fn wait_for_first_intent(&self) -> Result<(), ApiError> {
        let mut intent = self.intent.clone();
        match tokio::time::timeout(FIRST_INTENT, intent.wait_for(|i| i.nodes.contains_key(&self.me))).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::new(
                Code::Unavailable,
                "joined, but no manager sent the cluster's intent",
                "on a manager: netctl cluster members",
            )),
        }
    }

    /// Tells managers that this node leaves.
    pub async fn announce_leave(&self) -> Result<(), String> {
        self.to_manager.leave().await.map_err(|e| e.message)?;
        self.gossip.leave().await;
        Ok(())
    }

    /// Republishes this node's row when the cluster settings change.
    pub(crate) async fn follow_settings(self: Arc<Self>) {
        let mut intent = self.intent_changes();
        let mut port = intent.borrow_and_update().settings.data_path_port;
        while intent
            .wait_for(|i| i.settings.data_path_port != port)
            .await
            .map(|i| port = i.settings.data_path_port)
            .is_ok()
        {
            self.publish_node();
        }
    }

    /// Ends every task started with [`Agent::spawn`].
    pub async fn abort_background_tasks(&self) {
        let mut running = match self.running.lock() {
            Ok(mut r) => std::mem::take(&mut *r),
            Err(e) => std::mem::take(&mut *e.into_inner()),
        };
        running.shutdown().await;
    }

    /// Removes all of netd's objects from the kernel.
    pub async fn unload(&self) -> Result<(), String> {
        let names = self.names.unload().await;
        let owns_netns: BTreeSet<_> = self
            .endpoints()
            .all()
            .values()
            .filter(|e| e.owns_netns)
            .map(|e| e.netns.clone())
            .collect();
        let reconciler = self.reconciler.clone();
        let cleared = tokio::task::spawn_blocking(move || {
            let done = reconciler.unload();
            for path in owns_netns {
                if let Err(e) = kernel::netns::remove(&path) {
                    tracing::warn!("{e}");
                }
            }
            done
        });
        cleared.await.map_err(|e| e.to_string())?.and(names)
    }
}

impl Agent {
    pub(crate) async fn wake_reconciler(self: Arc<Self>) {
        let (mut intent, mut facts, mut endpoints) = (self.intent.clone(), self.facts.clone(), self.endpoint_changes());
        loop {
            let r = tokio::select! {
                r = intent.changed() => r.map(|()| self.reconciler.intent_changed()),
                r = facts.changed() => r.map(|()| self.reconciler.facts_changed()),
                r = endpoints.changed() => r.map(|()| self.reconciler.facts_changed()),
            };
            if r.is_err() {
                return;
            }
        }
    }
}
