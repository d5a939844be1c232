//! Starts and stops the parts of a cluster member: its agent and its manager.
//!
//! Every member runs an agent, which has gossip, the local endpoints and the data path. A member with a Raft log also
//! runs a manager. The intent is the cluster's configuration, which that log replicates.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
};

use model::{ApiError, Intent, problem::Cause, problem::Problem};
use netd_agent::{
    Agent, AgentParts,
    address::{NodeAddress, bind_rpc, bind_rpc_with_freebind, rpc_listen, startup_addresses},
    cert_renewal,
    datapath::{OpenDatapath, open_kernel},
    runner_presence::Runners,
};
use netd_config::Config;
use netd_identity::{Credentials, NodeKey, Tls, Vault};
use netd_manager::{FirstCommand, Manager, OwnNode, QueryHandler};
use netd_rpc::IntentWatch;
use netd_support::{problems::Reporter, sync::watch};
use tokio::{net::TcpListener, sync::mpsc};

use crate::{
    discover::{Announcer, DiscoverContext},
    intent_file,
    intent_saver::keep_intent_saved,
    log_dir::open_log,
};

/// Where a starting member gets the cluster's state from.
pub(crate) enum MemberStart {
    /// The Raft log or the last saved intent.
    FromDisk,
    /// A new Raft log, which begins with this command.
    NewCluster(Box<FirstCommand>),
    /// The intent that a manager has sent during the join.
    Joined(Arc<Intent>),
}

/// The inputs that a node needs to start as a cluster member.
pub(crate) struct MemberParts {
    /// Stores the node's secrets.
    pub(crate) vault: Arc<Vault>,
    pub(crate) open_datapath: OpenDatapath,
    pub(crate) runners: Runners,
    pub(crate) router: axum::Router,
    pub(crate) query: QueryHandler,
    /// Receives errors that must stop the daemon.
    pub(crate) fatal: mpsc::Sender<String>,
}

/// This node in a cluster: its agent, and its manager part while it has that role.
pub struct ClusterMember {
    pub agent: Arc<Agent>,
    /// This node, as its own manager part sees it.
    pub(crate) node: Arc<OwnNode>,
    pub(crate) manager: watch::Sender<Option<Arc<Manager>>>,
    /// Reports why this node cannot assume its role.
    pub(crate) role_failure: Reporter,
    pub(crate) fatal: mpsc::Sender<String>,
    pub(crate) addressing: Mutex<NodeAddress>,
    /// The intent, with manager addresses updated from gossip.
    pub(crate) reachable_intent: watch::Sender<Arc<Intent>>,
    announcer: Mutex<Option<Announcer>>,
    /// Keeps this membership's value of each [`MemberLocal`](crate::MemberLocal) alive.
    pub(crate) locals: Mutex<Vec<Arc<dyn Send + Sync>>>,
}

impl std::ops::Deref for ClusterMember {
    type Target = Agent;

    fn deref(&self) -> &Agent {
        &self.agent
    }
}

/// Starts the announcer if the configuration names a discovery registry.
fn start_announcer(config: &Config) -> Result<Option<Announcer>, ApiError> {
    let Some(url) = &config.cluster.announce else {
        return Ok(None);
    };
    let context = DiscoverContext {
        resolv_conf: config.dns.resolv_conf.clone(),
    };
    Ok(Some(Announcer::start(url, &context)?))
}

/// Binds the managers' port.
///
/// An address that the host once had may be missing at startup. netd must start anyway, since the address may
/// return, or the user may want to set another.
async fn bind_manager_port(listen: SocketAddr, addressing: &NodeAddress) -> Result<TcpListener, ApiError> {
    if addressing.held.contains(&listen.ip()) {
        bind_rpc_with_freebind(listen)
    } else {
        bind_rpc(listen).await
    }
}

impl ClusterMember {
    /// Starts all subsystems.
    pub(crate) async fn start(
        config: &Config,
        hostname: &str,
        mut credentials: Credentials,
        start: MemberStart,
        inputs: MemberParts,
    ) -> Result<Arc<ClusterMember>, ApiError> {
        let state_dir = config.node.state_dir.clone();
        let me = credentials.node;
        let addressing = NodeAddress::load(config)?;
        let config = &addressing.effective(config);
        let (addressing, addresses) = startup_addresses(addressing, config).await?;
        let seeds = addressing.seeds.clone();

        let vault = inputs.vault;
        let key = Arc::new(NodeKey::load_or_create(&vault)?);
        let tls = Arc::new(Tls::new(&credentials, &key)?);
        let only_add = false;
        let start_datapath = open_kernel(inputs.open_datapath, config, only_add).await?;
        let announcer = start_announcer(config)?;

        // The intent comes from disk at first, then from the local log or a manager's stream.
        let (first_command, joined_intent) = match start {
            MemberStart::FromDisk => (None, None),
            MemberStart::NewCluster(command) => (Some(*command), None),
            MemberStart::Joined(intent) => (None, Some(intent)),
        };
        let log = open_log(config, &vault, first_command).await?;
        let last_intent = joined_intent
            .or_else(|| intent_file::read(&state_dir))
            .unwrap_or_default();

        // A manager can certify itself from its log. Any other node must ask a manager.
        if log.is_none() {
            cert_renewal::replace_expired(&mut credentials, &last_intent, &key, &vault, &tls).await;
        }

        let known = IntentWatch::new(last_intent);
        let listener = match &log {
            Some(log) => {
                known.offer(&log.store.intent().borrow());
                Some(bind_manager_port(rpc_listen(config, &addresses), &addressing).await?)
            }
            None => None,
        };

        let parts = AgentParts {
            hostname: hostname.to_owned(),
            now: addresses,
            seeds,
            known,
            has_log: log.is_some(),
            key,
            tls,
            vault: vault.clone(),
            runners: inputs.runners,
            start_datapath,
        };
        let (agent, queries) = Agent::start(config, &credentials, parts).await?;

        let node = Arc::new(OwnNode {
            me,
            intent: agent.intent_changes(),
            facts: agent.facts_changes(),
            addresses: agent.address_changes(),
            streamless: agent.streamless.clone(),
            vault,
            state_dir: agent.config.node.state_dir.clone(),
            router: inputs.router,
            query: inputs.query,
        });
        let member = Arc::new(ClusterMember {
            node,
            manager: watch::Sender::new(None),
            role_failure: Reporter::new(Cause::Membership),
            fatal: inputs.fatal,
            addressing: Mutex::new(addressing),
            reachable_intent: watch::Sender::new(agent.intent()),
            announcer: Mutex::new(announcer),
            locals: Mutex::default(),
            agent,
        });

        if let (Some(log), Some(listener)) = (log, listener) {
            member.start_manager(log, listener);
        }
        member.agent.run(credentials);
        member.spawn_address_tasks();
        member.spawn(member.agent.clone().answer_queries(queries, {
            let member = member.clone();
            move || member.clone().check_rpc_listen()
        }));
        member.spawn(member.clone().follow_role());
        member.spawn(keep_intent_saved(
            config.node.state_dir.clone(),
            member.intent_source().watch(),
            member.manager.subscribe(),
            member.durable_revision.clone(),
        ));
        Ok(member)
    }

    /// Spawns the tasks that track this node's and the managers' addresses.
    fn spawn_address_tasks(self: &Arc<Self>) {
        self.spawn(self.clone().follow_addresses());
        self.spawn(self.clone().follow_managers());
        self.spawn(self.clone().rediscover_managers());
        self.spawn(self.clone().keep_announced());
        self.spawn(self.clone().keep_address_in_log());
    }

    /// The socket's API.
    pub fn router(&self) -> axum::Router {
        self.node.router.clone()
    }

    /// Updates the announcement whenever this node becomes a manager or stops being one.
    pub(crate) async fn keep_announced(self: Arc<Self>) {
        let mut manager = self.manager.subscribe();
        loop {
            self.update_announcement();
            if manager.changed().await.is_err() {
                return;
            }
        }
    }

    /// Announces this node only while it is a manager, since nodes cannot join through a worker.
    pub(crate) fn update_announcement(&self) {
        let addr = self.manager_now().map(|_| self.addresses().rpc.to_string());
        if let Ok(announcer) = self.announcer.lock()
            && let Some(announcer) = announcer.as_ref()
        {
            announcer.set_address(addr);
        }
    }

    /// Takes this node out of the registry.
    pub(crate) async fn withdraw_announcement(&self) {
        let announcer = self.announcer.lock().ok().and_then(|mut announcer| announcer.take());
        if let Some(announcer) = announcer {
            announcer.stop().await;
        }
    }

    /// Stops all subsystems and leaves the kernel state in place.
    pub async fn stop(self: &Arc<Self>) {
        if let Some(manager) = self.manager_now() {
            manager.step_down().await;
        }
        self.stop_subsystems().await;
        self.names().server().hand_over().await;
        let member = self.clone();
        let _ = netd_support::sync::spawn_blocking(move || member.datapath().stop()).await;
    }

    /// Stops all subsystems and removes netd's kernel objects.
    pub(crate) async fn stop_and_unload(self: &Arc<Self>) -> Result<(), Problem> {
        self.stop_subsystems().await;
        self.unload().await
    }

    async fn stop_subsystems(&self) {
        self.abort_background_tasks().await;
        // Other tasks may hold this `ClusterMember`, and with it its reporters, for longer.
        self.role_failure.clear();
        self.credentials().forget_renewal_problem();

        if let Some(manager) = self.manager.send_replace(None) {
            self.local_manager().send_replace(None);
            manager.stop().await;
        }
        // Free the port now, even if other tasks still hold this `ClusterMember`.
        if let Err(e) = self.gossip.stop().await {
            tracing::warn!("cannot save the last gossip view: {e}");
        }
    }
}
