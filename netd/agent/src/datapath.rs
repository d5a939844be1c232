//! The border between a node and the part that writes the kernel: what it works from, and what it reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex},
};

use cluster::rows::Facts;
use model::{
    ApiError, EndpointId, Intent, NodeId, Vni,
    api::{DatapathLocation, KernelWrites},
    row::Datapath,
};
use netd_config::Config;
use netd_rpc::NodeAddresses;
use tokio::sync::watch;

use crate::endpoints::Endpoints;

/// What a pass works from.
pub struct DatapathInputs {
    /// This node.
    pub me: NodeId,
    /// Settings.
    pub config: Config,
    /// Where this node is.
    pub addresses: watch::Receiver<NodeAddresses>,
    /// Intent.
    pub intent: watch::Receiver<Arc<Intent>>,
    /// Facts.
    pub facts: watch::Receiver<Arc<Facts>>,
    /// Endpoints of this node.
    pub endpoints: Arc<Mutex<Endpoints>>,
    /// The view may be older than what the kernel holds, and nobody tells of a newer one: what is missing is added, and
    /// nothing is taken away or replaced.
    pub only_add: bool,
}

/// What the last pass came to.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Reconciled {
    /// Revision of the intent that the kernel holds, problems aside; 0: no pass yet.
    pub applied: u64,
    /// Revision of the intent that was tried last.
    pub tried: u64,
    /// Highest version of each owner's rows that the kernel holds.
    pub held: BTreeMap<NodeId, u64>,
    /// Writes.
    pub writes: KernelWrites,
    /// What could not be done.
    pub problems: Vec<String>,
    /// What could not be done for an endpoint.
    pub endpoints: BTreeMap<EndpointId, String>,
    /// Host side interfaces of the endpoints that are fully there.
    pub attached: BTreeMap<EndpointId, u32>,
    /// MTU inside the overlay, octets.
    pub mtu: u16,
    /// Addresses of this host.
    pub addresses: BTreeSet<IpAddr>,
    /// Where it all is.
    pub places: RuleLocations,
}

/// Where the data path of this node is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RuleLocations {
    /// In the host's namespace; none: nothing is there yet.
    pub host: Option<DatapathLocation>,
    /// By network.
    pub networks: BTreeMap<Vni, DatapathLocation>,
}

/// The data path in use. It stays for as long as netd runs: a node is wholly in one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChosenDatapath {
    /// Which.
    pub datapath: Datapath,
    /// Why, for people.
    pub why: String,
}

/// Makes the kernel match what this node knows. The program plugs it in.
pub trait Reconcile: Send + Sync {
    /// Reads all objects in the kernel anew and writes what differs.
    fn look(&self);
    /// Facts have changed.
    fn heard(&self);
    /// The intent has changed.
    fn decided(&self);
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
