//! Intent: the part of the replicated state that is not secret, as every node holds it. Managers derive it from the
//! log's state machine. Workers receive it as a stream of [`IntentDelta`]. Both keep the last version on disk.

mod delta;
mod record;
mod service;

use crate::{
    ids::{Name, NodeId, Vni},
    map::Map,
    settings::ClusterSettings,
    shared::Shared,
    spec::PortSpec,
};
use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

pub use current::intent::*;
pub use delta::IntentDelta;
pub use service::{Pending, Rollout, Service};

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
    /// `k * BLOCK .. (k + 1) * BLOCK` of both subnets.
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
    /// Jobs with a slot that has ended.
    #[serde(default, skip_serializing_if = "Map::is_empty")]
    #[serde(with = "crate::json_only")]
    pub jobs: Map<Name, JobProgress>,
    /// Times and annotations, by the text of an [`ObjectKey`]. Objects from release 0.1 may have no record.
    #[serde(default, skip_serializing_if = "Map::is_empty", with = "crate::json_only")]
    pub records: Map<String, ObjectRecord>,
}

/// A network with the values that the log gave it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Network {
    /// VXLAN network identifier.
    pub vni: Vni,
    /// IPv4 subnet.
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub subnet: Ipv4Net,
    /// IPv6 subnet, if the network has IPv6.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub subnet6: Option<Ipv6Net>,
    /// Whether traffic to and from the outside is blocked.
    pub internal: bool,
    /// Requested MTU, bytes. Default: the largest that fits into the underlay.
    pub mtu: Option<u16>,
}

impl Network {
    /// Number of addresses in the IPv4 subnet, 2^(32 - prefix). Host offsets are below this.
    pub fn size(&self) -> u32 {
        1u32.checked_shl(32 - u32::from(self.subnet.prefix_len()))
            .unwrap_or(u32::MAX)
    }
    /// Number of host offsets, from 0, reserved for VIPs: a sixteenth of the subnet, at least one block, a multiple of
    /// [`BLOCK`]. Offset 0, the subnet's own address, is never given out.
    pub fn vip_pool(&self) -> u32 {
        (self.size() / 16).max(BLOCK) / BLOCK * BLOCK
    }
    /// Numbers of the blocks that nodes can get.
    pub fn block_numbers(&self) -> std::ops::Range<u32> {
        self.vip_pool() / BLOCK..self.size() / BLOCK
    }
    pub fn v4(&self, offset: u32) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.subnet.network()).wrapping_add(offset))
    }
    pub fn v6(&self, offset: u32) -> Option<Ipv6Addr> {
        self.subnet6
            .map(|n| Ipv6Addr::from(u128::from(n.network()) + u128::from(offset)))
    }
    /// `None` if the address is outside the subnet.
    pub fn offset(&self, a: Ipv4Addr) -> Option<u32> {
        self.subnet
            .contains(&a)
            .then(|| u32::from(a) - u32::from(self.subnet.network()))
    }
    pub fn block(&self, number: u32) -> (Ipv4Net, Option<Ipv6Net>) {
        let at = number.saturating_mul(BLOCK);
        let v4 = Ipv4Net::new_assert(self.v4(at), 28);
        (v4, self.v6(at).map(|a| Ipv6Net::new_assert(a, 124)))
    }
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
