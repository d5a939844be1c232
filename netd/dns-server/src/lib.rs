//! The DNS server for tasks. It listens inside their namespaces and answers from the name table. It forwards external
//! names to the host's resolvers, or to a task's own.
//!
//! [`DnsServer::sync`] sets the namespaces to serve, each with a [`View`]: the networks whose names it sees.
//!
//! - `kernel_names` and `kernel_driver` maintain an eBPF program that answers common queries in the kernel.
//! - `serve` answers the rest, with `udp_thread` and `prepared_table` as its fast path.
//! - `sockets` and `port_diversion` open a namespace's sockets, and `host_listener` those of the host.
//! - `forward` and `docker` resolve *foreign* names, which do not belong to the cluster. `quota` limits them.
//! - [`stand_in`] forwards foreign names while netd is down, in a process of netd-run.
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

mod address;
mod cache;
mod docker;
mod forward;
mod framing;
mod host_listener;
mod kernel_driver;
mod kernel_names;
mod own_servers;
mod port_diversion;
mod prepared_table;
mod quota;
mod resolv_conf;
mod resolved_settings;
mod resolvers;
mod serve;
mod shared_read;
mod silent_servers;
mod sockets;
pub mod stand_in;
mod stats;
#[cfg(test)]
mod tests;
mod udp_thread;

use dns::{NameTable, View};
use netd_util::shell::Word;
use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use docker::DockerResolver;
use forward::{DnsForwarder, ForwardConfig};
use host_listener::HostListener;
use kernel::{
    bpf::names::NamespaceView,
    netns::{Netns, NetnsError, NetnsId, loopback_up, visit},
};
use kernel_driver::KernelNamesDriver;
use kernel_names::{KernelNames, Namespace, Namespaces, networks_of};
use model::{
    Shared,
    api::NamesStatus,
    problem::{Explain, Problem},
};
use netd_config::Config;
use netd_support::sync::watch;
use own_servers::{OwnServers, ServerSettings};
use quota::Quota;
use serde::{Deserialize, Serialize};
use serve::{Context, Listener, Upstreams};
use sockets::Sockets;
use stand_in::Recorder;
use stats::Stats;
use tokio::{sync::Mutex, task::JoinSet};

pub use crate::address::ADDRESS;
pub use resolv_conf::ResolvConf;

/// Where systemd-resolved lists the servers behind its stub at 127.0.0.53.
pub const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Reads a resolv.conf(5).
pub fn read_resolv_conf(file: &Path) -> Arc<ResolvConf> {
    resolvers::Resolvers::new(file.to_owned()).get(std::time::Instant::now())
}

/// The namespaces that one call of [`DnsServer::sync_within`] concerns.
pub trait SyncScope: Sync {
    fn is_all(&self) -> bool;
    fn contains(&self, path: &Path) -> bool;
}

struct AllNamespaces;

impl SyncScope for AllNamespaces {
    fn is_all(&self) -> bool {
        true
    }

    fn contains(&self, _: &Path) -> bool {
        true
    }
}

/// The state of the netd that runs a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DaemonState {
    Member,
    /// It waits for its unlock key, and writes no heartbeat.
    Locked,
}

/// A namespace to be served.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointNs {
    /// A file that the namespace is mounted on, or `/proc/<pid>/ns/net`.
    pub path: PathBuf,
    /// Address to listen on.
    pub address: Ipv4Addr,
    /// Servers for foreign names. Empty means the host's.
    pub servers: Vec<IpAddr>,
    /// Whether netd asks a server on loopback or in the cluster from the host, if it refuses the namespace.
    pub falls_back_to_host: bool,
    /// Whether its queries must leave as its service's `--egress` says. netd then never asks one of `servers` from the host.
    pub has_way_out: bool,
    /// The guard numbers of its endpoints, whose policy the queries to `servers` must pass.
    pub guards: Vec<u64>,
    /// Docker's resolver claims `address` too.
    pub docker: bool,
}

impl EndpointNs {
    /// A namespace served on [`ADDRESS`].
    pub fn new(path: impl Into<PathBuf>) -> Self {
        EndpointNs {
            path: path.into(),
            address: ADDRESS,
            servers: Vec::new(),
            falls_back_to_host: true,
            has_way_out: false,
            guards: Vec::new(),
            docker: false,
        }
    }

    fn upstreams(&self, netns: Arc<Netns>, policy_pins: Option<PathBuf>, quota: Arc<Quota>) -> Upstreams {
        Upstreams {
            servers: OwnServers::new(self.server_settings(), netns.clone(), self.address, policy_pins),
            docker: self.docker.then(|| DockerResolver::new(netns, self.address)),
            quota,
        }
    }

    fn server_settings(&self) -> ServerSettings {
        ServerSettings {
            addresses: self.servers.clone(),
            falls_back_to_host: self.falls_back_to_host,
            has_way_out: self.has_way_out,
            guards: self.guards.clone(),
        }
    }
}

impl From<PathBuf> for EndpointNs {
    fn from(path: PathBuf) -> Self {
        EndpointNs::new(path)
    }
}

/// Why DNS cannot be served in a namespace.
#[derive(Debug, thiserror::Error)]
pub enum DnsProblem {
    /// The namespace is missing or cannot be entered.
    #[error(transparent)]
    Namespace(#[from] NetnsError),
    #[error("cannot listen on {address}:53 in the namespace {path}: {why}")]
    Listen {
        address: Ipv4Addr,
        path: PathBuf,
        why: io::Error,
    },
    #[error("cannot take queries over from Docker's resolver: {}", model::error::chain(.0))]
    Bypass(Box<kernel::firewall::FirewallError>),
    /// The work was cut short, because netd is stopping.
    #[error("netd is stopping")]
    Stopping,
}

impl Explain for DnsProblem {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Namespace(e) => e.remedy(),
            Self::Listen { path, .. } => Some(format!(
                "look who holds the port inside it: nsenter --net={} ss -lnp 'sport = 53'",
                Word(path.display())
            )),
            Self::Bypass(e) => e.remedy(),
            Self::Stopping => None,
        }
    }
}

/// A namespace, and the address on which netd listens in it.
type ListenerKey = (NetnsId, Ipv4Addr);
type Listeners = BTreeMap<ListenerKey, (Listener, Shared<Namespace>)>;

/// Serves names in any number of namespaces. Dropping it closes all sockets.
pub struct DnsServer {
    context: Arc<Context>,
    listeners: Mutex<Listeners>,
    /// Whether several paths lead to one of the namespaces. It changes under the lock of `listeners`.
    has_aliased_paths: AtomicBool,
    kernel: Option<KernelNamesDriver>,
    recorder: Option<Arc<Recorder>>,
    /// The directory of the policy program's pins.
    policy_pins: Option<PathBuf>,
    host_listener: watch::Sender<HostListener>,
    tasks: Mutex<JoinSet<()>>,
    /// Namespaces that cannot be served, with the reason.
    problems: watch::Sender<BTreeMap<PathBuf, Problem>>,
}

impl DnsServer {
    /// Starts a node's server, which also keeps the kernel's table and the records for its stand-in.
    pub fn start(table: watch::Receiver<Arc<NameTable>>, config: &Config, state: DaemonState) -> DnsServer {
        let forward = ForwardConfig {
            resolv_conf: config.dns.resolv_conf.clone(),
            host_listener: config.dns.host_listen.map(Into::into),
            ..ForwardConfig::default()
        };
        let mut server = DnsServer::new(table.clone(), forward);
        server.policy_pins = Some(config.policy_pin_dir());

        let recorder = server
            .recorder
            .insert(Arc::new(Recorder::new(config, state, table.clone())));
        server
            .tasks
            .get_mut()
            .spawn(netd_support::sync::boxed(recorder.clone().follow_table()));

        let kernel = server.kernel.insert(KernelNamesDriver::new(config, table.clone()));
        server
            .tasks
            .get_mut()
            .spawn(netd_support::sync::boxed(kernel.clone().run(table)));
        server
    }

    /// Also answers processes of the host, if `dns.host_listen` is set. Call it once the table is complete.
    pub async fn serve_host(&self, config: &Config) {
        if let Some(address) = config.dns.host_listen {
            let listener = host_listener::run(self.context.clone(), address, self.host_listener.clone());
            self.tasks.lock().await.spawn(netd_support::sync::boxed(listener));
        }
    }

    /// Creates a server without the kernel's program. Opens no sockets yet.
    fn new(table: watch::Receiver<Arc<NameTable>>, forward: ForwardConfig) -> DnsServer {
        let context = Context::new(table.clone(), DnsForwarder::new(forward));
        let mut tasks = JoinSet::new();
        tasks.spawn(netd_support::sync::boxed(context.prepared.clone().run(table)));
        DnsServer {
            context: Arc::new(context),
            listeners: Mutex::default(),
            has_aliased_paths: AtomicBool::new(false),
            kernel: None,
            recorder: None,
            policy_pins: None,
            host_listener: watch::Sender::default(),
            tasks: Mutex::new(tasks),
            problems: watch::Sender::default(),
        }
    }

    /// Opens and closes sockets to serve exactly these namespaces, without disturbing those already served. Returns the
    /// failures; the next call retries them.
    ///
    /// If several paths lead to one namespace, it sees the networks of all of them, in path order. Its upstream servers
    /// and guards are those of the first path.
    pub async fn sync<P: Into<EndpointNs>>(&self, wanted: BTreeMap<P, View>) -> Vec<(PathBuf, DnsProblem)> {
        let wanted: BTreeMap<EndpointNs, View> = wanted
            .into_iter()
            .map(|(endpoint_ns, view)| (endpoint_ns.into(), view))
            .collect();
        // No path lies outside `AllNamespaces`, so the result is never `None`.
        self.sync_within(&AllNamespaces, wanted).await.unwrap_or_default()
    }

    /// Like [`Self::sync`], but leaves the namespaces outside `scope` alone.
    ///
    /// Returns `None`, and changes nothing, if a path outside `scope` may lead to a namespace within it. The
    /// caller must then sync all namespaces.
    pub async fn sync_within(
        &self,
        scope: &dyn SyncScope,
        wanted: BTreeMap<EndpointNs, View>,
    ) -> Option<Vec<(PathBuf, DnsProblem)>> {
        let path_count = wanted.len();
        let mut listeners = self.listeners.lock().await;
        let Some((targets, mut problems)) = blocking(move || open_targets(wanted)).await else {
            return Some(vec![(PathBuf::new(), DnsProblem::Stopping)]);
        };

        if !scope.is_all() && self.may_have_alias_outside(scope, &listeners, &targets) {
            return None;
        }
        // Each path yields a target or a problem, unless it leads to the same namespace as an earlier one.
        let paths_were_merged = targets.len() + problems.len() < path_count;
        self.has_aliased_paths.store(paths_were_merged, Ordering::Relaxed);

        close_stale_listeners(&mut listeners, scope, &targets).await;
        if scope.is_all() {
            restore_diversions(&mut listeners).await;
        }

        let mut records = Vec::new();
        for (key, target) in targets {
            let mut record = stand_in::NamespaceRecord {
                namespace: target.wanted.clone(),
                view: target.view.clone(),
                inode: key.0.inode,
                port: 0,
            };
            if let Some((listener, namespace)) = listeners.get_mut(&key) {
                namespace.view.networks.clone_from(&target.view.networks);
                namespace.path = target.wanted.path;
                listener.set_view(target.view);
                record.port = listener.port();
                records.push(record);
                continue;
            }
            let path = target.wanted.path.clone();
            match self.listen(target).await {
                Ok((listener, namespace)) => {
                    record.port = listener.port();
                    records.push(record);
                    listeners.insert(key, (listener, namespace.into()));
                }
                Err(e) => problems.push((path, e)),
            }
        }

        if let Some(recorder) = &self.recorder {
            recorder.record_namespaces(scope, records);
        }

        let namespaces: Namespaces = listeners
            .iter()
            .map(|((id, _), (_, namespace))| (id.inode, namespace.clone()))
            .collect();
        let user_space_networks = match &self.kernel {
            Some(kernel) => kernel.serve(namespaces).await,
            None => networks_of(namespaces.values()),
        };
        self.context.prepared.prepare(user_space_networks);
        self.context.stats.set_namespaces(listeners.len());
        self.publish_problems(scope, &problems);
        Some(problems)
    }

    /// Whether a path outside `scope` may lead to a namespace within it. Syncing only the scope would then drop
    /// the networks that the other path contributes to the namespace's view.
    fn may_have_alias_outside(&self, scope: &dyn SyncScope, listeners: &Listeners, targets: &Targets) -> bool {
        let mut already_served = targets.keys().filter_map(|key| listeners.get(key));
        self.has_aliased_paths.load(Ordering::Relaxed)
            || already_served.any(|(_, namespace)| !scope.contains(&namespace.path))
    }

    async fn listen(&self, target: Target) -> Result<(Listener, Namespace), DnsProblem> {
        let Target { wanted, netns, view } = target;
        let path = wanted.path.clone();
        let address = wanted.address;
        let netns = Arc::new(netns);
        let namespace = Namespace {
            path: path.clone(),
            netns: netns.clone(),
            view: NamespaceView {
                address,
                any_port: wanted.docker,
                networks: view.networks.clone(),
            },
        };

        let policy_pins = self.policy_pins.clone();
        let quota = self.context.new_quota(&path.display().to_string());
        let (sockets, upstreams) = blocking(move || open_sockets(netns, wanted, policy_pins, quota))
            .await
            .ok_or(DnsProblem::Stopping)??;
        let listener = Listener::start(self.context.clone(), Some(view), sockets, upstreams)
            .map_err(|why| DnsProblem::Listen { address, path, why })?;
        Ok((listener, namespace))
    }

    /// Lets the stand-in take the queries over, and waits briefly until it has. Call it after the last sync.
    pub async fn hand_over(&self) {
        if let Some(recorder) = &self.recorder {
            recorder.hand_over().await;
        }
    }

    /// Closes all sockets, and removes the program and its table from the kernel.
    pub async fn unload(&self) -> Result<(), Problem> {
        self.tasks.lock().await.shutdown().await;
        self.sync(BTreeMap::<EndpointNs, _>::new()).await;
        if let Some(recorder) = &self.recorder {
            recorder.remove_all();
        }
        let removed = self.with_kernel(KernelNames::unload).await;
        removed.unwrap_or(Ok(())).map_err(|e| kernel::explain(&e))
    }

    /// Reports how much the kernel and the daemon each answer.
    pub async fn status(&self) -> NamesStatus {
        let kernel = self.with_kernel(|names| names.status()).await.unwrap_or_default();
        let stats = self.stats();
        let host = self.host_listener.borrow().clone();
        NamesStatus {
            namespaces: stats.namespaces,
            daemon_queries: stats.udp + stats.tcp,
            host_listener: host.and_then(Result::ok).map(Into::into),
            reason: kernel.reason.or_else(port_diversion::refusal),
            ..kernel
        }
    }

    /// Failures of the kernel's table and of the host's listener.
    pub fn node_problems(&self) -> Vec<Problem> {
        let kernel = self.kernel.as_ref().and_then(|kernel| kernel.report().problem);
        let host = self.host_listener.borrow().clone().and_then(Result::err);
        kernel.into_iter().chain(host).collect()
    }

    /// A problem for each limit on forwarded queries that was reached within the last minute.
    pub fn overload_problems(&self) -> Vec<Problem> {
        self.context.node_quota.problems(std::time::Instant::now())
    }

    async fn with_kernel<T: Send + 'static>(&self, f: fn(&mut KernelNames) -> T) -> Option<T> {
        self.kernel.as_ref()?.with(f).await
    }

    /// Replaces the problems of the namespaces in `scope`, and logs the new ones.
    fn publish_problems(&self, scope: &dyn SyncScope, problems: &[(PathBuf, DnsProblem)]) {
        let reported = problems.iter().filter(|(_, problem)| match problem {
            DnsProblem::Stopping => false,
            // A missing namespace is reported as the endpoint's problem, not as a DNS problem.
            DnsProblem::Namespace(e) => !e.is_absent(),
            _ => true,
        });
        let mut current = self.problems.borrow().clone();
        current.retain(|path, _| !scope.contains(path));
        current.extend(reported.map(|(path, e)| (path.clone(), e.explain())));

        self.problems.send_if_modified(|old| {
            for (path, why) in current.iter().filter(|(path, why)| old.get(*path) != Some(*why)) {
                tracing::warn!(netns = %path.display(), "cannot serve DNS: {why}");
            }
            let changed = *old != current;
            *old = current;
            changed
        });
    }

    /// The failures of the last [`DnsServer::sync`].
    pub fn problems(&self) -> watch::Receiver<BTreeMap<PathBuf, Problem>> {
        self.problems.subscribe()
    }

    /// The resolv.conf(5) text for tasks that query `address`.
    pub fn resolv_conf(&self, address: Ipv4Addr) -> String {
        self.context.forwarder().resolv_conf().text_for_tasks(address)
    }

    /// Whether this is the name of a top-level domain, as the host's resolvers know it.
    pub async fn is_top_level(&self, name: &model::Name) -> bool {
        let context = &self.context;
        let quota = context.new_quota("netd's check of a network's name");
        context.forwarder().is_top_level(name, &quota, &context.stats).await
    }

    /// Counters since netd started. The replies include answers from the kernel's table, at most a second late.
    pub fn stats(&self) -> Stats {
        let mut stats = self.context.stats.read();
        if let Some(answers @ 1..) = self.kernel.as_ref().map(|kernel| kernel.report().answers) {
            *stats.replies.entry("NOERROR").or_default() += answers;
        }
        stats
    }
}

/// A namespace to serve, resolved from its path.
struct Target {
    wanted: EndpointNs,
    netns: Netns,
    view: View,
}

type Targets = BTreeMap<ListenerKey, Target>;

/// Opens the namespaces. Also returns the paths that cannot be opened. Blocking.
fn open_targets(wanted: BTreeMap<EndpointNs, View>) -> (Targets, Vec<(PathBuf, DnsProblem)>) {
    let mut targets = Targets::new();
    let mut problems = Vec::new();
    for (endpoint_ns, view) in wanted {
        match Netns::open(&endpoint_ns.path) {
            Ok(netns) => merge_target(&mut targets, endpoint_ns, view, netns),
            Err(e) => problems.push((endpoint_ns.path, e.into())),
        }
    }
    (targets, problems)
}

/// Adds a target, or widens its view if another path has led to the same namespace.
fn merge_target(targets: &mut Targets, wanted: EndpointNs, view: View, netns: Netns) {
    let key = (netns.id(), wanted.address);
    match targets.get_mut(&key) {
        None => {
            targets.insert(key, Target { wanted, netns, view });
        }
        Some(target) => {
            target.view.is_shut_in &= view.is_shut_in;
            let networks = &mut target.view.networks;
            for vni in view.networks {
                if !networks.contains(&vni) {
                    networks.push(vni);
                }
            }
        }
    }
}

/// Closes the listeners in `scope` that are no longer wanted, need other upstream servers, or have crashed.
async fn close_stale_listeners(listeners: &mut Listeners, scope: &dyn SyncScope, targets: &Targets) {
    let stale: Vec<_> = listeners
        .extract_if(.., |key, (listener, namespace)| {
            if !scope.contains(&namespace.path) {
                return false;
            }
            let Some(Target { wanted, .. }) = targets.get(key) else {
                return true;
            };
            !listener.forwards_to(&wanted.server_settings(), wanted.docker) || listener.is_dead()
        })
        .collect();
    for (key, (listener, _)) in stale {
        let diversion = listener.close().await;
        if let Some(diversion) = diversion.filter(|_| !targets.contains_key(&key)) {
            blocking(move || diversion.remove()).await;
        }
    }
}

/// Restores the rules for port 53 in the namespaces whose tasks may have removed them.
async fn restore_diversions(listeners: &mut Listeners) {
    let due: Vec<_> = listeners
        .values_mut()
        .filter_map(|(listener, _)| listener.begin_diversion_check())
        .collect();
    if !due.is_empty() {
        blocking(move || due.iter().for_each(port_diversion::Diversion::restore)).await;
    }
}

fn open_sockets(
    netns: Arc<Netns>,
    wanted: EndpointNs,
    policy_pins: Option<PathBuf>,
    quota: Arc<Quota>,
) -> Result<(Sockets, Upstreams), DnsProblem> {
    let EndpointNs {
        path, address, docker, ..
    } = wanted.clone();
    let opened = visit(&netns, || {
        // `ip netns add` leaves `lo` down. If this fails, binding reports the problem.
        if let Err(e) = loopback_up() {
            tracing::warn!(netns = %path.display(), error = %e, "cannot bring up the loopback device");
        }
        Sockets::open_diverted(&netns, address)
    });
    let mut sockets = opened?.map_err(|why| DnsProblem::Listen { address, path, why })?;
    if docker {
        let bypass = visit(&netns, || docker::bypass(docker::DAEMON_TABLE, address))?;
        sockets.bypass = Some(bypass.map_err(|e| DnsProblem::Bypass(Box::new(e)))?);
    }

    Ok((sockets, wanted.upstreams(netns, policy_pins, quota)))
}

/// Runs `f` on a thread that may block, and passes its panic on. Returns `None` if the runtime is stopping.
async fn blocking<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    match netd_support::sync::spawn_blocking(f).await {
        Ok(value) => Some(value),
        Err(e) if e.is_panic() => std::panic::resume_unwind(e.into_panic()),
        Err(_) => None,
    }
}
