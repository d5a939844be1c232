//! Intent: the part of the replicated state that is not secret, as every node holds it. Managers derive it from the
//! log's state machine. Workers receive it as a stream of [`IntentDelta`]. Both keep the last version on disk.

pub mod changes;
mod delta;
mod holders;
mod job;
mod record;
mod service;
mod subnets;
mod vip_range_and_blocks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use self::{
    delta::{FieldsDelta, IntentDelta},
    job::JobProgress,
    record::{Annotations, Meta, ObjectKey, ObjectRecord, object_id},
    service::{Pending, PublishedPort, Rollout, RolloutState, Service, Vip},
    subnets::BLOCK,
};
pub use crate::slots::{self, Placed, SlotSet};
pub use crate::spec::PortKey;
use crate::{
    caller_role::CallerRole,
    copy_on_write::Shared,
    fields::Fields,
    ids::{Name, NodeId, Vni},
    map::Map,
    settings::ClusterSettings,
    spec::{PortSpec, Resources},
};

/// Desired state of the cluster at `revision`. Versions share their large parts, so a copy costs only as much as the
/// difference.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Intent {
    /// Index of the last log entry that it contains. 0: not in a cluster.
    pub revision: u64,
    /// Random id of the cluster, 32 hex digits. Empty: not in a cluster.
    pub cluster: String,
    /// A removed node is absent; its id is never used again.
    pub nodes: Shared<BTreeMap<NodeId, Node>>,
    pub networks: Shared<BTreeMap<Name, Network>>,
    pub services: Map<Name, Service>,
    /// Address blocks: network -> block number -> owner. Block `k` holds the host offsets
    /// `k * BLOCK .. (k + 1) * BLOCK` in both families.
    pub blocks: Shared<BTreeMap<Vni, BTreeMap<u32, NodeId>>>,
    pub placements: Map<Name, Shared<Placed>>,
    /// Slots that keep running on their old node until the new task is ready: service -> node -> slots. A graceful move
    /// has both places. The old task ends when the managers remove it here.
    #[serde(default)]
    pub leaving: Map<Name, Shared<Placed>>,
    /// Certificates and keys that nodes accept.
    #[serde(default)]
    pub trust: Trust,
    #[serde(default)]
    pub settings: ClusterSettings,
    /// Jobs and other services with a slot that has ended for good.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[serde(with = "crate::json_only")]
    pub jobs: Map<Name, JobProgress>,
    /// Times and annotations, by the text of an [`ObjectKey`]. A stored object may have no record.
    #[serde(default, skip_serializing_if = "Map::is_empty", with = "crate::json_only")]
    pub records: Map<String, ObjectRecord>,
    /// Named fields of the cluster, of networks and of nodes.
    #[serde(
        default,
        skip_serializing_if = "crate::defaults::is_default",
        with = "crate::json_only"
    )]
    pub fields: Fields,
}

/// Public part of the managers' secrets: the keys and certificates that nodes accept. Empty until managers have sent
/// it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Trust {
    /// Certificates (PEM) of the trusted CAs: two during a rotation, else one.
    pub roots: Vec<String>,
    /// Fingerprint (SHA-256, hexadecimal) of the root that signs new certificates. A node renews a certificate from
    /// another root at once.
    pub issuer: String,
    /// Numbers of the gossip keys. The first one encrypts; all of them decrypt.
    pub gossip: Vec<u32>,
}

/// Role of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Takes part in Raft and may run tasks.
    Manager,
    /// Runs tasks only.
    Worker,
}

/// Whether the scheduler may place tasks on a node. The names are those of Swarm.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    /// Gets new tasks.
    #[default]
    Active,
    /// Gets no new tasks; the present ones stay.
    Pause,
    /// Gets no new tasks; the present ones move to other nodes.
    Drain,
}

/// A node in the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Host name, as the node reported it when it joined.
    pub hostname: String,
    pub role: Role,
    pub availability: Availability,
    /// Ed25519 public key, 32 bytes. It signs the node's rows and its certificate requests.
    pub key: Vec<u8>,
    /// Confirmed dead for longer than `node_grace`, so its slots were placed elsewhere.
    pub down: bool,
    /// Address of the managers' RPC, `ip:port`; managers only.
    pub rpc: Option<String>,
    /// Id in Raft; managers only. The log never gives out an id twice: a manager whose disk was wiped gets a new one.
    #[serde(default)]
    pub raft: Option<u64>,
    /// User-defined labels for placement constraints.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Maximum number of tasks of all services; `None`: no limit.
    #[serde(default)]
    pub max_tasks: Option<u32>,
    /// Hardware and operating system, as the node reports them.
    #[serde(default)]
    pub machine: Machine,
}

/// A node's machine as the node reports it, for placement. It changes with the hardware, not with the load.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Machine {
    /// Operating system, for example `linux`.
    pub os: String,
    /// CPU architecture, for example `x86_64` or `aarch64`.
    pub arch: String,
    /// Total CPU and memory. Zeros: not reported yet.
    pub capacity: Resources,
    /// Address that other nodes send VXLAN packets to.
    #[serde(default)]
    pub address: Option<IpAddr>,
}

/// A network with the values that the log gave it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Network {
    /// VXLAN network identifier.
    pub vni: Vni,
    /// First IPv4 subnet.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub subnet: Ipv4Net,
    /// IPv6 subnet, if the network has IPv6.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub subnet6: Option<Ipv6Net>,
    /// Its other subnets, oldest first.
    // A copy of the field in `NetworkFields`, which the log stores.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(with = "crate::json_only")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub further_subnets: Vec<IpNet>,
    /// Whether traffic to and from the outside is blocked.
    pub internal: bool,
    /// Requested MTU, bytes. Default: the largest that fits into the underlay.
    pub mtu: Option<u16>,
}

impl Intent {
    pub fn network_by_vni(&self, vni: Vni) -> Option<(&Name, &Network)> {
        self.networks.iter().find(|(_, n)| n.vni == vni)
    }

    /// Services whose published ports conflict with `port`, each with that port. There may be several, since each may
    /// be published on another address.
    pub fn holders<'i>(&'i self, port: &PortSpec) -> impl Iterator<Item = (&'i Name, &'i PublishedPort)> + use<'i> {
        let port = *port;
        let all = self.services.iter();
        all.flat_map(|(name, s)| s.ports.values().map(move |p| (name, p)))
            .filter(move |(_, p)| p.spec.meets(&port))
    }

    /// The annotation by which a stored cluster may say `worker-access=read`. The field `worker_access` overrides it.
    pub const CONFINES_WORKERS: &str = "netd.confines-workers";

    pub fn confines_workers(&self) -> bool {
        if let Some(access) = self.fields.cluster.worker_access {
            return access == CallerRole::Read;
        }
        self.record(&ObjectKey::Cluster)
            .annotations
            .contains_key(Self::CONFINES_WORKERS)
    }

    /// Whether a node is a worker with the access `read`. Other nodes then believe it only about its own tasks.
    pub fn is_confined(&self, node: NodeId) -> bool {
        let own = self.fields.nodes.get(&node).and_then(|fields| fields.access);
        self.nodes.get(&node).is_some_and(|node| node.role == Role::Worker)
            && own.map_or_else(|| self.confines_workers(), |access| access == CallerRole::Read)
    }

    pub fn register(&self) -> &crate::register::Register {
        &self.fields.cluster.register
    }

    pub fn slots(&self, service: &Name, node: NodeId) -> Option<&SlotSet> {
        self.placements.get(service)?.get(&node)
    }

    /// Whether a slot's task may run on a node: it is placed there, or it keeps running there until its successor
    /// elsewhere is ready.
    pub fn holds(&self, service: &Name, node: NodeId, slot: u32) -> bool {
        let leaving = self.leaving.get(service).and_then(|l| l.get(&node));
        let all = self.slots(service, node).into_iter().chain(leaving);
        all.into_iter().any(|s| s.contains(slot))
    }

    /// All tasks that may run on a node: those placed there, and those that keep running there until their successors
    /// elsewhere are ready.
    pub fn tasks_on(&self, node: NodeId) -> impl Iterator<Item = (&Name, &Service, u32)> {
        let has = |(name, placed): (_, &Shared<Placed>)| placed.contains_key(&node).then_some(name);
        let both = self.placements.iter().chain(&self.leaving);
        let names: BTreeSet<&Name> = both.filter_map(has).collect();
        let services = names.into_iter().filter_map(|name| self.services.get_key_value(name));
        services.flat_map(move |(name, service)| {
            let slots = |of: &'_ Map<Name, Shared<Placed>>| -> Vec<(u32, u32)> {
                of.get(name)
                    .and_then(|p| p.get(&node))
                    .map_or_else(Vec::new, |s| s.0.clone())
            };
            // A slot is in only one of the two maps.
            let mut ranges = slots(&self.placements);
            ranges.extend(slots(&self.leaving));
            ranges.sort_unstable();
            ranges
                .into_iter()
                .flat_map(|(a, b)| a..=b)
                .map(move |slot| (name, service, slot))
        })
    }
}
