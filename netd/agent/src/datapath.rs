//! The border between a node and the part that writes the kernel: what it works from, and what it reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use cluster::{encryption::EncryptionReport, rows::Facts};
use model::{
    ApiError, EndpointId, Intent, Map, NodeId, Shared, Vni,
    api::{DatapathLocation, KernelWrites},
    row::Datapath,
};
use netd_config::Config;
use netd_rpc::NodeAddresses;
use netd_sync::watch;

use crate::endpoints::Endpoints;

/// Interval of the periodic checks that visit each endpoint. It grows with them, so that their share of a core does not.
pub fn check_interval(endpoints: usize) -> Duration {
    (Duration::from_millis(50) * endpoints as u32).clamp(Duration::from_secs(10), Duration::from_secs(60))
}

pub struct DatapathInputs {
    pub me: NodeId,
    pub config: Config,
    pub addresses: watch::Receiver<NodeAddresses>,
    pub intent: watch::Receiver<Arc<Intent>>,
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
    /// Revision of the intent that was tried last.
    pub tried: u64,
    /// Highest version that the kernel holds, of each owner with a draining endpoint.
    pub held: BTreeMap<NodeId, u64>,
    pub writes: KernelWrites,
    pub problems: Vec<String>,
    /// Those of the problems that are other programs' chains.
    pub obstacles: Vec<String>,
    /// The rules of the host that published ports bypass.
    pub bypassed: Vec<model::api::PortGuard>,
    /// Problems by endpoint.
    pub endpoints: BTreeMap<EndpointId, String>,
    /// Host-side interface index of each fully attached endpoint.
    pub attached: Map<EndpointId, u32>,
    /// The endpoints that policy lets reach nothing outside.
    pub shut_in: BTreeSet<EndpointId>,
    /// The first problem that keeps this node from enforcing policy.
    pub policy_failure: Option<String>,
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
    /// Those of the node, and those of its endpoints.
    pub fn all_problems(&self) -> Vec<String> {
        let of_endpoints = self.endpoints.iter().map(|(id, why)| format!("endpoint {id}: {why}"));
        self.problems.iter().cloned().chain(of_endpoints).collect()
    }
}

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
    /// Those of the pass's problems that concern WireGuard.
    pub problems: Vec<String>,
    /// Those that name a peer behind another NAT.
    pub apart: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleLocations {
    /// In the host's namespace; none: nothing is there yet.
    pub host: Option<DatapathLocation>,
    /// By network.
    pub networks: BTreeMap<Vni, DatapathLocation>,
}

/// The data path in use. A node has exactly one, fixed while netd runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenDatapath {
    pub datapath: Datapath,
    /// The reason, for display.
    pub why: String,
}

/// Makes the kernel match what this node knows. The program plugs it in.
pub trait Reconcile: Send + Sync {
    /// Reads all objects in the kernel again, and writes what differs.
    fn resync(&self);
    /// Facts or this node's endpoints have changed.
    fn facts_changed(&self);
    /// The same, and a client waits for the pass.
    fn hurry(&self);
    /// The intent has changed.
    fn intent_changed(&self);
    fn chosen(&self) -> &ChosenDatapath;
    fn status(&self) -> watch::Receiver<Arc<Reconciled>>;
    /// Counters of the kernel, read now.
    fn counters(&self) -> BTreeMap<String, u64>;
    /// Ends; the kernel keeps what it holds.
    fn stop(&self);
    /// Ends, and takes everything of netd's out of the kernel.
    fn unload(&self) -> Result<(), String>;
}

/// Starts what [`OpenDatapath`] has opened.
pub type StartDatapath = Box<dyn FnOnce(DatapathInputs) -> std::io::Result<Arc<dyn Reconcile>> + Send>;

/// Opens the kernel, before anything else of the node starts. With `true` it will only add objects, and remove none.
pub type OpenDatapath = fn(&Config, bool) -> Result<StartDatapath, ApiError>;

/// Calls `open` on a thread that may block.
pub async fn open_kernel(open: OpenDatapath, config: &Config, only_add: bool) -> Result<StartDatapath, ApiError> {
    let config = config.clone();
    let opened = tokio::task::spawn_blocking(move || open(&config, only_add)).await;
    opened.map_err(|e| ApiError::internal("the kernel", e))?
}
