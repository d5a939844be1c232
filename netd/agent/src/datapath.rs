//! The interface between the agent and the reconciler, which programs the kernel.
//!
//! The reconciler works in *passes*. Each reads the [`DatapathInputs`], makes the kernel match them, and
//! publishes a [`Reconciled`]. `netd-reconcile` depends on this package, so the agent reaches it only through
//! [`OpenDatapath`] and the trait [`Reconcile`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use cluster::encryption::EncryptionReport;
use model::{
    ApiError, EndpointId, Intent, Map, NodeId, Shared, Vni,
    api::{DatapathLocation, KernelWrites},
    problem::{Cause, Problem},
    row::Datapath,
};
use netd_config::Config;
use netd_gossip::facts::Facts;
use netd_rpc::NodeAddresses;
use netd_support::sync::watch;

use crate::endpoints::Endpoints;

/// Returns the interval of periodic checks that visit each endpoint. It grows with the number of endpoints,
/// to keep the checks' CPU use level.
pub fn check_interval(endpoints: usize) -> Duration {
    const PER_ENDPOINT: Duration = Duration::from_millis(50);
    const MIN: Duration = Duration::from_secs(10);
    const MAX: Duration = Duration::from_secs(60);
    (PER_ENDPOINT * endpoints as u32).clamp(MIN, MAX)
}

/// Everything from which the reconciler derives the kernel's state.
pub struct DatapathInputs {
    pub me: NodeId,
    pub config: Config,
    pub addresses: watch::Receiver<NodeAddresses>,
    /// The cluster state that the managers replicate: nodes, networks and services.
    pub intent: watch::Receiver<Arc<Intent>>,
    /// What gossip says about each node's endpoints and health.
    pub facts: watch::Receiver<Arc<Facts>>,
    /// Endpoints of this node.
    pub endpoints: Arc<Mutex<Endpoints>>,
    /// Only add missing objects; never remove or replace any. For a view that may be older than the kernel's state and
    /// cannot be refreshed.
    pub only_add: bool,
    /// The key for other nodes' probes. With `None`, as on a locked manager, the kernel keeps the key that it has.
    pub probe_key: Option<model::row::ProbeKey>,
}

/// The result of the last pass.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Reconciled {
    /// The last revision applied without problems, or 0.
    pub applied: u64,
    /// When the pass began. It has seen every request for a resync from before that time.
    pub began: Option<Instant>,
    /// Revision of the intent that was tried last.
    pub tried: u64,
    /// For each node with a draining endpoint, the newest version of its gossip that the kernel reflects.
    pub held: BTreeMap<NodeId, u64>,
    pub writes: KernelWrites,
    /// Whether no pass runs because the node is [on hold](model::format::is_held).
    pub is_on_hold: bool,
    pub problems: Vec<Problem>,
    /// With eBPF, the host's forwarding rules that refuse clients of published ports.
    pub bypassed: Vec<model::api::PortGuard>,
    /// The outside machines in the networks' subnets.
    pub peers: cluster::outside_peers::PeerReport,
    /// Problems by endpoint.
    pub endpoints: BTreeMap<EndpointId, Problem>,
    /// The endpoints that changes in their own namespaces keep from answering. That is no problem of the node.
    pub impaired: BTreeMap<EndpointId, overlay::Impairment>,
    /// Host-side interface index of each fully attached endpoint.
    pub attached: Map<EndpointId, u32>,
    /// The endpoints to which policy denies all outside destinations.
    pub shut_in: BTreeSet<EndpointId>,
    /// The DNS servers of each endpoint whose queries must take its way out. Without one, it resolves no outside name.
    pub egress_resolvers: BTreeMap<EndpointId, Vec<IpAddr>>,
    /// The first problem that keeps this node from enforcing policy.
    pub policy_failure: Option<Problem>,
    /// The endpoints that stay unattached because their policy cannot be enforced.
    pub unguarded: BTreeSet<EndpointId>,
    /// Overlay MTU, in bytes.
    pub mtu: u16,
    /// Addresses of this host.
    pub addresses: BTreeSet<IpAddr>,
    /// The floating addresses on which the data path serves.
    pub floating: BTreeSet<IpAddr>,
    pub locations: RuleLocations,
    /// `None` while encryption is off.
    pub encryption: Option<Shared<EncryptionStatus>>,
}

impl Reconciled {
    /// Whether the reconciler has done all that it will do at netd's start.
    pub fn is_ready(&self) -> bool {
        self.writes.runs > 0 || self.is_on_hold
    }

    /// Whether WireGuard's device has a problem, and reaches no peer.
    pub fn has_lost_tunnel(&self) -> bool {
        self.encryption
            .as_ref()
            .is_some_and(|status| status.report.device_problem.is_some() && status.reached.is_empty())
    }

    /// Returns the node's problems, followed by those of its endpoints.
    pub fn all_problems(&self) -> Vec<Problem> {
        let of_endpoints = self
            .endpoints
            .iter()
            .map(|(id, why)| why.clone().of_endpoint(id).or_caused_by(Cause::Kernel));
        self.problems.iter().cloned().chain(of_endpoints).collect()
    }
}

/// The state of this node's WireGuard tunnels.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EncryptionStatus {
    pub report: EncryptionReport,
    /// Full packets exceed the underlay's MTU.
    pub fragmented: bool,
    /// The peers that answer probes.
    pub reached: BTreeSet<NodeId>,
    /// The peers that have missed many probes. A new peer is in neither set.
    pub silent: BTreeSet<NodeId>,
    /// The last handshake with each peer, in seconds since 1970.
    pub handshakes: BTreeMap<NodeId, u64>,
}

/// Where in the kernel the data path keeps its rules.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleLocations {
    /// The rules in the host's namespace, or `None` if there are none yet.
    pub host: Option<DatapathLocation>,
    /// The rules of each network.
    pub networks: BTreeMap<Vni, DatapathLocation>,
}

/// The data path in use. A node has exactly one, fixed while netd runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenDatapath {
    pub datapath: Datapath,
    /// The reason, for display.
    pub why: String,
}

/// Controls a running reconciler.
pub trait Reconcile: Send + Sync {
    /// Reads all objects in the kernel again, and writes what differs.
    fn resync(&self);
    /// Schedules a pass because the facts or this node's endpoints have changed.
    fn facts_changed(&self);
    /// Like [`Self::facts_changed`], for when a client is waiting for the pass.
    fn hurry(&self);
    /// Schedules a pass because the intent has changed.
    fn intent_changed(&self);
    fn chosen(&self) -> &ChosenDatapath;
    /// Subscribes to the results of passes.
    fn status(&self) -> watch::Receiver<Arc<Reconciled>>;
    /// Reads the kernel's counters.
    fn counters(&self) -> BTreeMap<String, u64>;
    /// Stops the reconciler, and leaves the kernel as it is.
    fn stop(&self);
    /// Stops the reconciler, and removes all of netd's objects from the kernel.
    fn unload(&self) -> Result<(), Problem>;
}

/// Starts what [`OpenDatapath`] has opened.
pub type StartDatapath = Box<dyn FnOnce(DatapathInputs) -> std::io::Result<Arc<dyn Reconcile>> + Send>;

/// Prepares the data path, before anything else of the node starts. The flag is [`DatapathInputs::only_add`].
pub type OpenDatapath = fn(&Config, bool) -> Result<StartDatapath, ApiError>;

/// Calls `open` on a thread that may block.
pub async fn open_kernel(open: OpenDatapath, config: &Config, only_add: bool) -> Result<StartDatapath, ApiError> {
    let config = config.clone();
    let opened = netd_support::sync::spawn_blocking(move || open(&config, only_add)).await;
    opened.map_err(|e| ApiError::internal("the kernel", e))?
}
