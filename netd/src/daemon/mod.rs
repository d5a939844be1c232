//! Life of the daemon: alone, in a cluster, and the ways between.
//!
//! [`Daemon`] is what the socket talks to. While this node is in a cluster it holds a [`Cluster`], which owns every
//! running room; leaving drops it whole.

mod agent;
mod attach;
mod autojoin;
mod cluster;
mod feeds;
mod follow;
mod identity;
mod kept;
mod last;
mod locked;
mod reach;
mod recover;
mod role;
mod rows;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::StreamExt;
use model::{
    ApiError, ClusterSettings, Code, Intent,
    api::{ClusterInit, ClusterInitAnswer, ClusterJoin, ClusterJoinAnswer, RoleChange},
    intent::Role,
    settings::Change,
};
use nix::fcntl::{Flock, FlockArg};
use tokio::sync::{mpsc, watch};
use tower::ServiceExt;

use crate::datapath::OpenDatapath;
pub use agent::Agent;
pub use cluster::Cluster;
use futures_util::future::BoxFuture;
use locked::Locked;
pub use recover::backup;

use crate::{
    config::{Config, ConfigError},
    discover,
    identity::{Credentials, IdentityError, JoinToken, NodeKey, TokenLimiter, Vault},
    manager,
    place::{self, AddressFlags, NodeAddress, NodeAddresses, PortUse},
    rpc,
    tasks::{AssignmentWatch, runner::Runners},
    view,
};

/// Longest wait for this node to have heard that it is no manager any more.
const DEMOTED: Duration = Duration::from_secs(15);

/// The parts above this one, which the program plugs in.
#[derive(Clone, Copy)]
pub struct Plugins {
    pub open_datapath: OpenDatapath,
    /// The socket's API. It also answers the requests that other managers pass on.
    pub router: fn(Arc<Daemon>) -> axum::Router,
    pub query: AnswerQuery,
}

/// Answers a read that came over a node's stream: status code and JSON.
pub type AnswerQuery = fn(Arc<Daemon>, String) -> BoxFuture<'static, (u16, String)>;

/// The daemon.
pub struct Daemon {
    /// Settings.
    pub config: Config,
    /// Name shown to people.
    pub hostname: String,
    plugins: Plugins,
    cluster: watch::Sender<Option<Arc<Cluster>>>,
    /// Set before the cluster is dropped at the daemon's end: from then on its absence says nothing.
    stopping: AtomicBool,
    /// Whether this node has left the rooms of its cluster to enter them again at once.
    between: AtomicBool,
    /// The newest assignments that a runner on this node has read.
    pub(crate) assigned: AssignmentWatch,
    /// Who reads them.
    pub(crate) runners: Runners,
    vault: Arc<Vault>,
    locked: tokio::sync::Mutex<Option<Locked>>,
    /// The first pass of a locked manager is over.
    stands: watch::Sender<bool>,
    tries: Mutex<TokenLimiter>,
    /// Init, join and leave come one after the other.
    changing: tokio::sync::Mutex<()>,
    problems: Mutex<BTreeMap<&'static str, String>>,
    fatal: mpsc::Sender<String>,
    /// Held while netd runs: two daemons on one state would each believe their own.
    _lock: Flock<std::fs::File>,
}

fn no_cluster() -> ApiError {
    ApiError::new(
        Code::NoCluster,
        "this node is in no cluster",
        "netctl cluster init\nnetctl cluster join TOKEN ADDR",
    )
}

/// Refuses a place that the members could not reach: an address of a network is a task's to them.
fn refuse_inside(intent: &Intent, now: &NodeAddresses) -> Result<(), ApiError> {
    let all = [now.advertise, now.data_path, now.source];
    let Some((address, (name, subnet))) = all.into_iter().find_map(|a| Some((a, view::inside(intent, a)?))) else {
        return Ok(());
    };
    Err(ApiError::new(
        Code::Conflict,
        format!(
            "this host's address {address} lies inside the cluster's network {name} ({subnet}), whose addresses are its tasks': members would not reach this host"
        ),
        "--advertise-addr with an address outside of the cluster's networks (on a member: netctl network ls)",
    ))
}

impl Daemon {
    /// Starts, and goes on in the cluster that this node is in. The receiver yields why the daemon must end.
    pub async fn start(config: Config, plugins: Plugins) -> anyhow::Result<(Arc<Daemon>, mpsc::Receiver<String>)> {
        use std::os::unix::fs::DirBuilderExt;
        let state = &config.node.state_dir;
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(state)?;
        std::fs::create_dir_all(&config.node.run_dir)?;
        let lock = std::fs::File::create(state.join("lock"))?;
        let lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock).map_err(|(_, e)| {
            anyhow::anyhow!(
                "{} is in use by another netd ({e}); hint: use another node.state_dir for a second one: systemctl status netd",
                state.display()
            )
        })?;
        let hostname = match &config.node.name {
            Some(n) => n.clone(),
            None => nix::unistd::gethostname()?.to_string_lossy().into_owned(),
        };
        let vault = Arc::new(Vault::open(state)?);
        let (fatal, ends) = mpsc::channel(4);
        let assigned = AssignmentWatch::open(&config.node.run_dir);
        let daemon = Arc::new(Daemon {
            config,
            hostname,
            plugins,
            cluster: watch::Sender::new(None),
            stopping: AtomicBool::new(false),
            between: AtomicBool::new(false),
            assigned,
            runners: Runners::default(),
            vault,
            locked: tokio::sync::Mutex::new(None),
            stands: watch::Sender::new(false),
            tries: Mutex::default(),
            changing: tokio::sync::Mutex::new(()),
            problems: Mutex::default(),
            fatal,
            _lock: lock,
        });
        for fault in daemon.config.faults() {
            if let ConfigError::Value { key, .. } = &fault {
                daemon.problem(key, Some(fault.to_string()));
            }
        }
        if let Some(about) = daemon.vault.locked() {
            daemon.stay_locked(&about).await?;
        } else if let Some(credentials) = Credentials::load(&daemon.vault)? {
            tracing::info!(node = %credentials.node, cluster = %credentials.cluster, "going on in the cluster");
            let _turn = daemon.changing.lock().await;
            daemon
                .enter(credentials, None, None)
                .await
                .map_err(|e| anyhow::anyhow!(model::hint::inline(&e.message, &e.hint)))?;
        }
        if !daemon.config.cluster.join.is_empty() {
            tokio::spawn(autojoin::run(Arc::downgrade(&daemon)));
        }
        Ok((daemon, ends))
    }

    /// The cluster, or why there is none.
    pub fn cluster(&self) -> Result<Arc<Cluster>, ApiError> {
        self.cluster_now().ok_or_else(|| self.why_none())
    }

    /// Whether this is a manager that waits for its unlock key.
    fn is_locked(&self) -> bool {
        self.vault.locked().is_some()
    }

    /// Whether this node belongs to a cluster whose rooms it is not in now: it is locked, or about to enter them. Ask after
    /// [`Daemon::cluster_now`], and look whether that has changed: it may have entered meanwhile.
    pub fn is_apart(&self) -> bool {
        self.is_locked() || self.between.load(Ordering::Acquire)
    }

    /// Whether the daemon is about to end. Ask after [`Daemon::cluster_now`]: a node that stops is still in its cluster.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn why_none(&self) -> ApiError {
        if self.is_stopping() {
            return ApiError::new(
                Code::Unavailable,
                "netd is stopping",
                "the same again when netd has started",
            );
        }
        match self.vault.locked() {
            Some(_) => IdentityError::Locked.into(),
            None => no_cluster(),
        }
    }

    /// The cluster, if any.
    pub fn cluster_now(&self) -> Option<Arc<Cluster>> {
        self.cluster.borrow().clone()
    }

    /// Changes when this node enters or leaves a cluster.
    pub fn cluster_changes(&self) -> watch::Receiver<Option<Arc<Cluster>>> {
        self.cluster.subscribe()
    }

    /// Whether the first plan is applied; without a cluster the plan is empty.
    pub fn is_ready(&self) -> bool {
        match self.cluster_now() {
            Some(c) => c.reconciled().writes.runs > 0,
            None => self.vault.locked().is_none() || *self.stands.borrow(),
        }
    }

    /// Waits for [`Daemon::is_ready`].
    pub async fn wait_ready(&self) {
        if let Some(c) = self.cluster_now() {
            let mut status = c.reconcile_changes();
            let _ = status.wait_for(|s| s.writes.runs > 0).await;
        } else if self.vault.locked().is_some() {
            let _ = self.stands.subscribe().wait_for(|s| *s).await;
        }
    }

    /// What is wrong beside the reconciler's problems.
    pub fn problems(&self) -> Vec<String> {
        let problems = self.problems.lock().map(|p| p.values().cloned().collect::<Vec<_>>());
        let cluster = self.cluster_now();
        let more = cluster.map(|c| [c.announce_problem(), c.runner_problem()]);
        let more = more.into_iter().flatten().flatten();
        problems.unwrap_or_default().into_iter().chain(more).collect()
    }

    fn problem(&self, about: &'static str, what: Option<String>) {
        if let Ok(mut p) = self.problems.lock() {
            match what {
                Some(what) => p.insert(about, what),
                None => p.remove(about),
            };
        }
    }

    /// What registries of managers need of this host.
    pub fn discovery(&self) -> discover::DiscoverContext {
        discover::DiscoverContext {
            resolv_conf: self.config.dns.resolv_conf.clone(),
        }
    }

    /// Stops every room; the kernel keeps its state.
    pub async fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        if let Some(c) = self.cluster.send_replace(None) {
            c.stop().await;
        }
        if let Some(l) = self.locked.lock().await.take() {
            l.stop().await;
        }
    }

    async fn enter(
        self: &Arc<Self>,
        credentials: Credentials,
        first: Option<manager::FirstCommand>,
        known: Option<Arc<Intent>>,
    ) -> Result<Arc<Cluster>, ApiError> {
        let c = Cluster::start(
            &self.config,
            &self.hostname,
            credentials,
            first,
            cluster::ClusterEntry {
                known,
                vault: self.vault.clone(),
                open_datapath: self.plugins.open_datapath,
                runners: self.runners.clone(),
                router: Box::new({
                    let daemon = Arc::downgrade(self);
                    move || daemon.upgrade().map(|d| (d.plugins.router)(d))
                }),
                query: Box::new({
                    let daemon = Arc::downgrade(self);
                    move |path| match daemon.upgrade() {
                        Some(d) => (d.plugins.query)(d, path),
                        None => Box::pin(async { (503, String::new()) }),
                    }
                }),
                fatal: self.fatal.clone(),
            },
        )
        .await?;
        self.cluster.send_replace(Some(c.clone()));
        self.between.store(false, Ordering::Release);
        Ok(c)
    }

    /// Makes a one-manager cluster of this node.
    pub async fn init(self: &Arc<Self>, req: ClusterInit) -> Result<ClusterInitAnswer, ApiError> {
        let _turn = self.changing.lock().await;
        self.refuse_second()?;
        let flags = AddressFlags {
            advertise: req.advertise_addr.as_deref(),
            listen: req.listen_addr.as_deref(),
            data_path: req.data_path_addr.as_deref(),
            gossip_port: req.gossip_port,
            announce: req.announce.as_deref(),
            discover: None,
            toward: None,
        };
        let (place, now) = self.place(flags).await?;
        let settings = self.first_settings(&req)?;
        let config = place.effective(&self.config);
        self.refuse_taken(Some(config.cluster.listen), &config, settings.data_path_port)
            .await?;
        let key = NodeKey::load_or_create(&self.vault)?;
        let rpc = now.rpc;
        let routed = crate::host::routed_subnets().map_err(|e| ApiError::internal("routes of this host", e))?;
        let (credentials, first) = manager::found(&self.hostname, &key, rpc, settings, routed)?;
        let unlock = first.unlock.clone();
        self.wipe_log()?;
        let entered = async {
            place.save(&self.config)?;
            let c = self.enter(credentials.clone(), Some(first), None).await?;
            self.begin_with(&credentials)?;
            Ok::<_, ApiError>(c)
        };
        let c = match entered.await {
            Ok(c) => c,
            Err(e) => {
                self.undo().await;
                return Err(e);
            }
        };
        if unlock.is_some() {
            self.seal(&c, unlock.clone()).await?;
        }
        let m = c.manager()?;
        Ok(ClusterInitAnswer {
            cluster: c.intent().cluster.clone(),
            node: c.me,
            addr: m.rpc(),
            worker_token: m.token(Role::Worker)?,
            unlock_key: unlock.map(|k| k.reveal()),
        })
    }

    /// Joins the cluster of a manager: the one at the address, or the first of those discovered that lets this node in.
    pub async fn join(self: &Arc<Self>, req: ClusterJoin) -> Result<ClusterJoinAnswer, ApiError> {
        let _turn = self.changing.lock().await;
        self.refuse_second()?;
        let token = req.token.parse()?;
        let port = self.config.cluster.listen.port();
        let named = match (&req.discover, req.addr.as_str()) {
            (None, addr) if !addr.is_empty() => vec![addr.to_owned()],
            (Some(url), "") => discover::find(url, &self.discovery()).await?,
            _ => {
                return Err(ApiError::new(
                    Code::Invalid,
                    "a manager's address or a URL to discover one is needed, not both",
                    "netctl cluster join TOKEN 192.0.2.1:2377\nnetctl cluster join TOKEN --discover URL",
                ));
            }
        };
        let all = reach::resolve(&named, port).await?;
        if let [one] = all.as_slice() {
            return self.join_at(&req, &token, *one).await;
        }
        let mut answering = reach::answering(all);
        let mut why = Vec::new();
        while let Some((addr, reached)) = answering.next().await {
            let tried = match reached {
                Ok(()) => self.join_at(&req, &token, addr).await.map_err(|e| e.message),
                Err(e) => Err(e),
            };
            match tried {
                Ok(joined) => return Ok(joined),
                Err(e) => why.push(format!("{addr}: {e}")),
            }
        }
        Err(reach::nobody(&why))
    }

    async fn join_at(
        self: &Arc<Self>,
        req: &ClusterJoin,
        token: &JoinToken,
        to: SocketAddr,
    ) -> Result<ClusterJoinAnswer, ApiError> {
        let flags = AddressFlags {
            advertise: req.advertise_addr.as_deref(),
            listen: req.listen_addr.as_deref(),
            data_path: req.data_path_addr.as_deref(),
            gossip_port: req.gossip_port,
            announce: req.announce.as_deref(),
            discover: req.discover.as_deref(),
            toward: Some(to.ip()),
        };
        let (mut place, now) = self.place(flags).await?;
        let config = place.effective(&self.config);
        self.refuse_taken(None, &config, None).await?;
        let key = NodeKey::load_or_create(&self.vault)?;
        let offer = rpc::JoinOffer {
            hostname: &self.hostname,
            rpc: now.rpc,
            availability: req.availability,
        };
        let rpc::Joined {
            credentials,
            intent,
            gossip,
            ..
        } = rpc::join(token, to, &key, &offer).await?;
        place.seeds = gossip;
        let port = intent.settings.data_path_port;
        let entered = async {
            self.refuse_taken(None, &config, Some(port)).await?;
            refuse_inside(&intent, &now)?;
            place.save(&self.config)?;
            let c = self.enter(credentials.clone(), None, Some(intent)).await?;
            self.begin_with(&credentials)?;
            Ok::<_, ApiError>(c)
        };
        let c = match entered.await {
            Ok(c) => c,
            Err(e) => {
                self.unjoin(&credentials, &key).await;
                self.undo().await;
                return Err(e);
            }
        };
        c.first_intent().await?;
        Ok(ClusterJoinAnswer {
            cluster: credentials.cluster,
            node: credentials.node,
            role: credentials.role,
        })
    }

    /// Leaves: the managers forget this node, the kernel is cleared of what is ours, the state is wiped.
    pub async fn leave(self: &Arc<Self>, force: bool) -> Result<(), ApiError> {
        let _turn = self.changing.lock().await;
        if force && self.vault.locked().is_some() {
            return self.leave_locked().await;
        }
        let c = self.cluster()?;
        let told = self.say_goodbye(&c, force).await;
        if let Err(e) = told {
            if !force {
                return Err(e);
            }
            tracing::warn!("leaving without the managers' leave: {}", e.message);
        }
        self.cluster.send_replace(None);
        c.unannounce().await;
        let cleared = c.clear().await;
        self.wipe()?;
        cleared.map_err(|e| ApiError::internal("left the cluster, but the kernel still holds objects of ours", e))
    }

    /// Tells the managers. A manager is demoted first, so that the others can still agree without it.
    async fn say_goodbye(self: &Arc<Self>, c: &Arc<Cluster>, force: bool) -> Result<(), ApiError> {
        let intent = c.intent();
        let others = intent.nodes.keys().filter(|n| **n != c.me).count();
        let managers = intent
            .nodes
            .iter()
            .filter(|(id, n)| **id != c.me && n.role == Role::Manager);
        if c.role() == Role::Manager {
            if managers.count() == 0 {
                if others > 0 && !force {
                    return Err(ApiError::new(
                        Code::Conflict,
                        format!("this node is the only manager, and {others} other nodes would be left without one"),
                        "netctl node promote NODE\nnetctl cluster leave --force",
                    ));
                }
                return Ok(());
            }
            self.demote_me(c, force).await?;
        }
        c.tell_leaving().await.map_err(|e| {
            ApiError::new(
                Code::Unavailable,
                format!("no manager could be told: {e}"),
                "netctl cluster leave --force",
            )
        })
    }

    async fn demote_me(self: &Arc<Self>, c: &Arc<Cluster>, force: bool) -> Result<(), ApiError> {
        let change = RoleChange {
            role: Role::Worker,
            force,
        };
        let body = serde_json::to_vec(&change).map_err(|e| ApiError::internal("demoting this node", e))?;
        let request = axum::http::Request::post(format!("/v1/nodes/{}/role", c.me.in_path()))
            .body(axum::body::Body::from(body))
            .map_err(|e| ApiError::internal("demoting this node", e))?;
        // As if it had come on the socket: it goes to whoever leads.
        let answer = match (self.plugins.router)(self.clone()).oneshot(request).await {
            Ok(answer) => answer,
            Err(never) => match never {},
        };
        if !answer.status().is_success() {
            let body = axum::body::to_bytes(answer.into_body(), 64 << 10)
                .await
                .unwrap_or_default();
            return Err(serde_json::from_slice(&body)
                .unwrap_or_else(|_| ApiError::internal("demoting this node", "no reason is told")));
        }
        match c.has_role(Role::Worker, DEMOTED).await {
            true => Ok(()),
            false => Err(ApiError::new(
                Code::NotConverged,
                "the managers have taken this node out, and it has not heard of it",
                "netctl cluster leave",
            )),
        }
    }

    /// Where this node is to be, as flags and configuration say.
    async fn place(&self, flags: AddressFlags<'_>) -> Result<(NodeAddress, NodeAddresses), ApiError> {
        let mut place = NodeAddress::asked(flags, &self.config).await?;
        let now = place.look(&place.effective(&self.config)).await?;
        place.settle(&now);
        Ok((place, now))
    }

    /// Says who holds the ports that this node is going to need.
    async fn refuse_taken(
        &self,
        rpc: Option<SocketAddr>,
        config: &Config,
        vxlan: impl Into<Option<u16>>,
    ) -> Result<(), ApiError> {
        let ports = PortUse {
            rpc,
            gossip: config.cluster.gossip_port,
            vxlan: vxlan.into(),
            sandboxes: config.netns_dir(),
        };
        tokio::task::spawn_blocking(move || place::refuse_taken(&ports))
            .await
            .map_err(|e| ApiError::internal("who holds the ports", e))?
    }

    /// What a new cluster begins with: this node's configuration, then what the request says.
    fn first_settings(&self, req: &ClusterInit) -> Result<ClusterSettings, ApiError> {
        let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let cluster = &self.config.cluster;
        let mut settings = ClusterSettings {
            node_grace_ms: ms(cluster.node_grace),
            daemon_grace_ms: ms(cluster.daemon_grace),
            drain_ack_timeout_ms: ms(cluster.drain_ack_timeout),
            data_path_port: self.config.datapath.port,
            ..ClusterSettings::default()
        };
        for (key, value) in &req.settings {
            settings.set(&Change::parse(key, value)?)?;
        }
        Ok(settings)
    }

    fn refuse_second(&self) -> Result<(), ApiError> {
        match self.cluster_now() {
            Some(c) => Err(ApiError::new(
                Code::Conflict,
                format!("this node is in cluster {} already, as {}", c.intent().cluster, c.me),
                "netctl status\nnetctl cluster leave",
            )),
            None if self.vault.locked().is_some() => Err(self.why_none()),
            None => Ok(()),
        }
    }

    /// From now on this node is in the cluster. What was renewed meanwhile stays.
    fn begin_with(&self, credentials: &Credentials) -> Result<(), ApiError> {
        match Credentials::load(&self.vault)? {
            Some(newer) if newer.cluster == credentials.cluster => Ok(()),
            _ => Ok(credentials.save(&self.vault)?),
        }
    }

    /// The log has this node already: it is asked to forget it again.
    async fn unjoin(&self, credentials: &Credentials, key: &NodeKey) {
        if let Some(c) = self.cluster_now() {
            if let Err(e) = c.tell_leaving().await {
                tracing::warn!("undoing: {e}; hint: on a manager: netctl node rm {}", c.me);
            }
            return;
        }
        if let Err(e) = rpc::leave(credentials, key).await {
            tracing::warn!(
                "undoing: {}; hint: on a manager: netctl node rm {}",
                e.message,
                credentials.node
            );
        }
    }

    /// Nothing is half-made: after a failed init or join this node is in no cluster.
    async fn undo(&self) {
        if let Some(c) = self.cluster.send_replace(None)
            && let Err(e) = c.clear().await
        {
            tracing::warn!("undoing: {e}");
        }
        if let Err(e) = self.wipe() {
            tracing::warn!("undoing: {}", e.message);
        }
    }

    /// A log without credentials is what an init left that did not come to its end.
    fn wipe_log(&self) -> Result<(), ApiError> {
        kept::forget_log(&self.config, &self.vault)
    }

    fn wipe(&self) -> Result<(), ApiError> {
        // Nothing is left to enter.
        self.between.store(false, Ordering::Release);
        let state = &self.config.node.state_dir;
        self.wipe_log()?;
        self.vault.wipe()?;
        match std::fs::remove_dir_all(state.join("gossip")) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                return Err(ApiError::internal("the state cannot be wiped", e));
            }
            _ => {}
        }
        for name in [last::WHOLE, last::CHANGES, "endpoints.json", "node.json"] {
            match std::fs::remove_file(state.join(name)) {
                Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                    return Err(ApiError::internal("the state cannot be wiped", e));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
